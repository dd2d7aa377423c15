#include "block_map.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

enum { FILES = 256 };
#ifndef DETAILS_MAX
#define DETAILS_MAX (1u << 20) /* 64 MiB */
#endif
/* A quarter of the address space, for all disks. */
#define VIEWS_MAX_BYTES (UINT64_C(32) << 40)

struct entry {
    uint32_t where;       /* below FILES: the file of all blocks, 0 for none. Else FILES + the index of a detail */
    uint32_t write_epoch; /* blocks in the top file may be overwritten while this is the map's */
};

struct file {
    int buffered;
    int direct;    /* -1 if all reads use the page cache */
    uint8_t *view; /* an inaccessible mapping for mincore, or NULL */
};

struct map {
    pthread_mutex_t lock, queue;
    uint64_t size_bytes, chunks;
    unsigned chunk_shift;
    _Atomic uint64_t generation;
    uint32_t write_epoch;
    struct entry *entries;
    uint8_t (*details)[BLOCKS]; /* the file of each block, for chunks whose blocks differ */
    uint32_t detail_count, details_max;
    double *touched;
    unsigned file_count, top;
    struct file files[FILES];
    struct write_log log;
};

static _Atomic uint64_t views_bytes;

ssize_t (*drive_write)(int, const void *, size_t, off_t) = pwrite;

double now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec * 1e-9;
}

void *pages_new(size_t size_bytes)
{
    void *pages = mmap(NULL, size_bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (pages == MAP_FAILED)
        return NULL;
    madvise(pages, size_bytes, MADV_NOHUGEPAGE);
    return pages;
}

void pages_release(void *pages, size_t size_bytes)
{
    if (madvise(pages, size_bytes, MADV_DONTNEED)) /* locked memory */
        memset(pages, 0, size_bytes);
}

void pages_free(void *pages, size_t size_bytes)
{
    if (pages)
        munmap(pages, size_bytes);
}

/* Mutexes are unfair: without the queue, a guest that floods could keep a checkpoint waiting. */
void map_lock(struct map *map)
{
    pthread_mutex_lock(&map->queue);
    pthread_mutex_lock(&map->lock);
    pthread_mutex_unlock(&map->queue);
}

void map_unlock(struct map *map)
{
    pthread_mutex_unlock(&map->lock);
}

struct map *map_new(uint64_t size_bytes, unsigned chunk_shift)
{
    struct map *map = size_bytes && chunk_shift >= 6 && chunk_shift < 32 ? calloc(1, sizeof *map) : NULL;
    if (!map)
        return NULL;
    pthread_mutex_init(&map->lock, NULL);
    pthread_mutex_init(&map->queue, NULL);
    pthread_mutex_init(&map->log.flushing, NULL);
    map->size_bytes = size_bytes;
    map->chunk_shift = chunk_shift;
    map->chunks = ((size_bytes - 1) >> chunk_shift) + 1;
    map->write_epoch = 1;
    map->details_max = MIN(map->chunks, DETAILS_MAX);
    map->entries = pages_new(map->chunks * sizeof *map->entries);
    map->details = pages_new(map->details_max * sizeof *map->details);
    if (map->entries && map->details)
        return map;
    map_free(map);
    return NULL;
}

static void close_files(struct map *map)
{
    for (; map->file_count; map->file_count--) {
        struct file *file = &map->files[map->file_count];
        close(file->buffered);
        if (file->direct >= 0)
            close(file->direct);
        if (file->view)
            views_bytes -= map->size_bytes;
        pages_free(file->view, map->size_bytes);
    }
}

void map_free(struct map *map)
{
    close_files(map);
    pages_free(map->entries, map->chunks * sizeof *map->entries);
    pages_free(map->details, map->details_max * sizeof *map->details);
    free(map);
}

static uint8_t *view_of(int fd, uint64_t size_bytes)
{
    void *view = MAP_FAILED;
    if (atomic_fetch_add(&views_bytes, size_bytes) + size_bytes <= VIEWS_MAX_BYTES)
        view = mmap(NULL, size_bytes, PROT_NONE, MAP_SHARED, fd, 0);
    if (view != MAP_FAILED)
        return view;
    views_bytes -= size_bytes;
    return NULL;
}

static int open_direct(int buffered)
{
    char path[32];
    snprintf(path, sizeof path, "/proc/self/fd/%d", buffered);
    return open(path, O_RDONLY | O_DIRECT | O_CLOEXEC);
}

static int add_file(struct map *map, int fd, bool direct)
{
    if (map->file_count == FILES - 1)
        return -EMFILE;
    int buffered = fcntl(fd, F_DUPFD_CLOEXEC, 0);
    if (buffered < 0)
        return -errno;
    map->files[++map->file_count] =
        (struct file){buffered, direct ? open_direct(buffered) : -1, view_of(buffered, map->size_bytes)};
    return map->file_count;
}

int map_add_file(struct map *map, int fd, bool direct)
{
    map_lock(map);
    int number = add_file(map, fd, direct);
    map_unlock(map);
    return number;
}

void map_track(struct map *map, double *touched)
{
    map_lock(map);
    map->touched = touched;
    map_unlock(map);
}

static void forget_all(struct map *map)
{
    pages_release(map->entries, map->chunks * sizeof *map->entries);
    pages_release(map->details, map->details_max * sizeof *map->details);
    map->detail_count = 0;
}

static void revoke_writes(struct map *map)
{
    if (++map->write_epoch == 0) {
        forget_all(map);
        map->write_epoch = 1;
    }
}

/* Each row has `width` words: a file's number first, and the chunk's mask at `column`. */
static void set_entry(struct map *map, uint64_t chunk, const uint64_t *rows, unsigned count, size_t width,
                      size_t column)
{
    uint8_t files[BLOCKS] = {0};
    uint64_t left = UINT64_MAX;
    for (const uint64_t *row = rows; row != rows + width * count; row += width) {
        for (uint64_t mask = row[column] & left; mask; mask &= mask - 1)
            files[__builtin_ctzll(mask)] = row[0] <= map->file_count ? row[0] : 0;
        left &= ~row[column];
    }
    struct entry *entry = &map->entries[chunk];
    if (entry->where < FILES && memcmp(files, files + 1, BLOCKS - 1)) {
        if (map->detail_count == map->details_max)
            forget_all(map);
        entry->where = FILES + map->detail_count++;
    }
    if (entry->where < FILES)
        entry->where = files[0];
    else
        memcpy(map->details[entry->where - FILES], files, BLOCKS);
    entry->write_epoch = 0;
}

void map_set(struct map *map, uint64_t chunk, const uint64_t *places, unsigned count, bool writable)
{
    if (chunk >= map->chunks)
        return;
    map_lock(map);
    writable = writable && count;
    if (writable && map->top != places[0]) {
        revoke_writes(map);
        map->top = places[0];
    }
    set_entry(map, chunk, places, count, 2, 1);
    if (writable)
        map->entries[chunk].write_epoch = map->write_epoch;
    map_unlock(map);
}

void map_prefill(struct map *map, uint64_t first, unsigned chunks, const uint64_t *rows, unsigned count, bool writable)
{
    map_lock(map);
    writable = writable && count && rows[0] == map->top;
    /* Guesses leave half of the details to the chunks in use. */
    for (unsigned at = 0; at < chunks && first + at < map->chunks && map->detail_count < DETAILS_MAX / 2; at++) {
        if (writable || !map->entries[first + at].where)
            set_entry(map, first + at, rows, count, 1 + (size_t)chunks, 1 + at);
        if (writable)
            map->entries[first + at].write_epoch = map->write_epoch;
    }
    map_unlock(map);
}

void map_revoke_writes(struct map *map)
{
    map_lock(map);
    revoke_writes(map);
    map_unlock(map);
}

void map_clear(struct map *map)
{
    map_lock(map);
    map->generation++;
    map->touched = NULL;
    forget_all(map);
    close_files(map);
    map_unlock(map);
}

struct write_log *map_log(struct map *map)
{
    return &map->log;
}

uint32_t map_block_bytes(const struct map *map)
{
    return (UINT32_C(1) << map->chunk_shift) / BLOCKS;
}

uint64_t map_generation(const struct map *map)
{
    return map->generation;
}

bool map_contains(const struct map *map, uint64_t offset, uint32_t size_bytes)
{
    return size_bytes && offset < map->size_bytes && size_bytes <= map->size_bytes - offset;
}

unsigned map_locate(struct map *map, uint64_t offset, uint32_t size_bytes, struct segment *into, unsigned most,
                    double time_s)
{
    unsigned count = 0;
    for (uint64_t end = offset + size_bytes, next; offset < end; offset = next) {
        uint64_t chunk = offset >> map->chunk_shift;
        unsigned file = map->entries[chunk].where, shift = map->chunk_shift;
        if (file >= FILES) {
            shift -= 6;
            file = map->details[file - FILES][(offset >> shift) % BLOCKS];
        }
        if (!file)
            return 0;
        if (!count || into[count - 1].file != file) {
            if (count == most)
                return 0;
            into[count++] = (struct segment){0, file};
        }
        next = MIN(((offset >> shift) + 1) << shift, end);
        into[count - 1].size_bytes += next - offset;
        if (map->touched)
            map->touched[chunk] = time_s;
    }
    return count;
}

/* A cached page may be dirty, and a direct read would wait for its write-back. */
int map_reader(const struct map *map, struct segment segment, uint64_t offset, const void *into, bool *cached)
{
    const struct file *file = &map->files[segment.file];
    uint8_t present[READ_MAX_BYTES / PAGE_BYTES + 1];
    size_t before = offset % getpagesize(), pages = howmany(before + segment.size_bytes, getpagesize()), found = 0;
    if (file->view && !mincore(file->view + offset - before, before + segment.size_bytes, present))
        for (size_t page = 0; page < pages; page++)
            found += present[page] & 1;
    *cached = found == pages;
    bool aligned = (offset | segment.size_bytes | (uintptr_t)into) % PAGE_BYTES == 0;
    return aligned && !found && file->direct >= 0 ? file->direct : file->buffered;
}

bool map_write(struct map *map, uint64_t offset, const void *data, uint32_t size_bytes, double time_s)
{
    uint64_t end = offset + size_bytes;
    for (uint64_t chunk = offset >> map->chunk_shift; chunk <= (end - 1) >> map->chunk_shift; chunk++)
        if (map->entries[chunk].write_epoch != map->write_epoch)
            return false;
    struct segment only;
    if (!map_locate(map, offset, size_bytes, &only, 1, time_s) || only.file != map->top)
        return false;
    int fd = map->files[only.file].buffered;
    uint64_t block_bytes = map_block_bytes(map);
    struct note blocks = {offset - offset % block_bytes, MIN(roundup(end, block_bytes), map->size_bytes)};
    if (map->log.replicated && !log_has_room(&map->log, blocks))
        return false;
    /* A replica also gets what a short write has changed. */
    ssize_t written = drive_write(fd, data, size_bytes, offset);
    return written > 0 && log_add(&map->log, fd, (struct note){offset, offset + written}, blocks, data)
           && written == (ssize_t)size_bytes;
}
