/* The little of io_uring that a connection needs, for one thread. Needs Linux 6.1. */
#pragma once
#include "core.h"

#include <linux/io_uring.h>

enum { RING_SUBMISSIONS = 64, RING_COMPLETIONS = 2048 };

struct ring {
    int fd;
    struct io_uring_params layout;
    uint8_t *memory;
    size_t memory_bytes;
    struct io_uring_sqe *submissions;
    unsigned queued;  /* not submitted yet */
    unsigned running; /* submitted, and their completions not taken */
};

int ring_open(struct ring *);
void ring_close(struct ring *);
int ring_queue(struct ring *, const struct io_uring_sqe *);
/* After a failure, nothing may be queued or submitted any more. */
int ring_submit(struct ring *);
/* Has the kernel post its completions; with `wait`, at least one unless a signal comes. */
int ring_collect(struct ring *, bool wait);
/* Whether there is anything to collect or take. Makes no system call. */
bool ring_ready(const struct ring *);
bool ring_take(struct ring *, struct io_uring_cqe *into);
