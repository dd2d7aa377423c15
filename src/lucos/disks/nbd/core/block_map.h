/* What a connection needs of a block map. All calls are made between map_lock and map_unlock. */
#pragma once
#include "write_log.h"

enum { PAGE_BYTES = 4096 };

/* Consecutive bytes of one file. */
struct segment {
    uint32_t size_bytes;
    uint8_t file;
};

void map_lock(struct map *);
void map_unlock(struct map *);
/* Changes with each map_clear. Needs no lock. */
uint64_t map_generation(const struct map *);
struct write_log *map_log(struct map *);
uint32_t map_block_bytes(const struct map *);
bool map_contains(const struct map *, uint64_t offset, uint32_t size_bytes);
/* Splits a range by file. Returns 0 if a block is unknown, or the range needs more than `most` segments. */
unsigned map_locate(struct map *, uint64_t offset, uint32_t size_bytes, struct segment *into, unsigned most,
                    double time_s);
/* The descriptor to read a segment from. `cached` tells whether the page cache has all of it. */
int map_reader(const struct map *, struct segment, uint64_t offset, const void *into, bool *cached);
/* Returns false if the write is not allowed, or failed. The log must not be full. */
bool map_write(struct map *, uint64_t offset, const void *data, uint32_t size_bytes, double time_s);

double now_s(void);

/* Zeroed, page-aligned memory that is allocated on first use, and again after `pages_release`. May be NULL. */
void *pages_new(size_t size_bytes);
void pages_release(void *, size_t size_bytes);
void pages_free(void *, size_t size_bytes);
