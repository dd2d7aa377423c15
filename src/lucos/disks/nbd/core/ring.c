#include "ring.h"

#include <errno.h>
#include <stdatomic.h>
#include <sys/mman.h>
#include <sys/param.h>
#include <sys/syscall.h>
#include <unistd.h>

#define FIELD(ring, name) ((_Atomic uint32_t *)((ring)->memory + (ring)->layout.name))
#define SUBMISSIONS_BYTES (RING_SUBMISSIONS * sizeof(struct io_uring_sqe))

int ring_open(struct ring *ring)
{
    /* Completions wait until this thread asks for them, so they never interrupt Python's system calls. */
    unsigned deferred = IORING_SETUP_SINGLE_ISSUER | IORING_SETUP_DEFER_TASKRUN | IORING_SETUP_TASKRUN_FLAG;
    *ring = (struct ring){.layout = {.cq_entries = RING_COMPLETIONS, .flags = IORING_SETUP_CQSIZE | deferred}};
    ring->fd = syscall(SYS_io_uring_setup, RING_SUBMISSIONS, &ring->layout);
    if (ring->fd < 0)
        return -errno;
    ring->memory_bytes = MAX(ring->layout.sq_off.array + RING_SUBMISSIONS * sizeof(uint32_t),
                             ring->layout.cq_off.cqes + RING_COMPLETIONS * sizeof(struct io_uring_cqe));
    int access = PROT_READ | PROT_WRITE;
    ring->memory = mmap(NULL, ring->memory_bytes, access, MAP_SHARED, ring->fd, IORING_OFF_SQ_RING);
    ring->submissions = mmap(NULL, SUBMISSIONS_BYTES, access, MAP_SHARED, ring->fd, IORING_OFF_SQES);
    if (ring->memory == MAP_FAILED || ring->submissions == MAP_FAILED) {
        ring_close(ring);
        return -ENOMEM;
    }
    for (unsigned index = 0; index < RING_SUBMISSIONS; index++)
        FIELD(ring, sq_off.array)[index] = index;
    return 0;
}

void ring_close(struct ring *ring)
{
    if (ring->memory != MAP_FAILED)
        munmap(ring->memory, ring->memory_bytes);
    if (ring->submissions != MAP_FAILED)
        munmap(ring->submissions, SUBMISSIONS_BYTES);
    close(ring->fd);
}

int ring_queue(struct ring *ring, const struct io_uring_sqe *submission)
{
    uint32_t tail = *FIELD(ring, sq_off.tail);
    ring->submissions[tail % RING_SUBMISSIONS] = *submission;
    atomic_store_explicit(FIELD(ring, sq_off.tail), tail + 1, memory_order_release);
    return ++ring->queued == RING_SUBMISSIONS ? ring_submit(ring) : 0;
}

int ring_submit(struct ring *ring)
{
    while (ring->queued) {
        int count = syscall(SYS_io_uring_enter, ring->fd, ring->queued, 0, 0, NULL, 0);
        if (count <= 0)
            return count ? -errno : -EAGAIN;
        ring->queued -= count;
        ring->running += count;
    }
    return 0;
}

int ring_collect(struct ring *ring, bool wait)
{
    int result = syscall(SYS_io_uring_enter, ring->fd, 0, (unsigned)wait, IORING_ENTER_GETEVENTS, NULL, 0);
    return result < 0 && errno != EINTR ? -errno : 0;
}

bool ring_ready(const struct ring *ring)
{
    return *FIELD(ring, sq_off.flags) & IORING_SQ_TASKRUN || *FIELD(ring, cq_off.head) != *FIELD(ring, cq_off.tail);
}

bool ring_take(struct ring *ring, struct io_uring_cqe *into)
{
    uint32_t head = *FIELD(ring, cq_off.head);
    if (head == *FIELD(ring, cq_off.tail))
        return false;
    *into = ((struct io_uring_cqe *)(ring->memory + ring->layout.cq_off.cqes))[head % RING_COMPLETIONS];
    atomic_store_explicit(FIELD(ring, cq_off.head), head + 1, memory_order_release);
    ring->running--;
    return true;
}
