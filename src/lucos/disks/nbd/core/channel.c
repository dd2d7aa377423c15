#include "channel.h"

#include <endian.h>
#include <errno.h>
#include <limits.h>
#include <poll.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>

enum operation { PEEK, READ, WRITE };
enum { SSL_ERROR_WANT_READ = 2, SSL_ERROR_WANT_WRITE = 3 };

/* Returns the bytes moved, minus the poll event to wait for, or 0 if the connection has ended. */
static int attempt(struct channel *c, enum operation operation, void *data, int size_bytes)
{
    if (!c->ssl) {
        int moved = operation == WRITE
                        ? send(c->socket, data, size_bytes, MSG_DONTWAIT | MSG_NOSIGNAL)
                        : recv(c->socket, data, size_bytes, MSG_DONTWAIT | (operation == PEEK ? MSG_PEEK : 0));
        return moved >= 0 ? moved : errno != EAGAIN ? 0 : operation == WRITE ? -POLLOUT : -POLLIN;
    }
    int moved = c->openssl.transfer[operation](c->ssl, data, size_bytes);
    if (moved > 0)
        return moved;
    int error = c->openssl.get_error(c->ssl, moved);
    if (error == SSL_ERROR_WANT_READ || error == SSL_ERROR_WANT_WRITE)
        return error == SSL_ERROR_WANT_READ ? -POLLIN : -POLLOUT;
    c->openssl.clear_errors(); /* Python would take them for those of the thread's next call */
    return 0;
}

static size_t transfer(struct channel *c, enum operation operation, uint8_t *data, size_t size_bytes, int silence_ms)
{
    size_t done = 0;
    while (done < size_bytes && !c->broken && !(operation == PEEK && done)) {
        int moved = attempt(c, operation, data + done, MIN(size_bytes - done, INT_MAX));
        if (moved > 0)
            done += moved;
        else if (moved == 0)
            c->broken = true;
        else if (poll(&(struct pollfd){.fd = c->socket, .events = -moved}, 1, silence_ms) == 0)
            break;
    }
    return done;
}

size_t channel_peek(struct channel *c, void *into, size_t size_bytes, int silence_ms)
{
    return transfer(c, PEEK, into, size_bytes, silence_ms);
}

size_t channel_read(struct channel *c, void *into, size_t size_bytes, int silence_ms)
{
    return transfer(c, READ, into, size_bytes, silence_ms);
}

size_t channel_write(struct channel *c, const void *data, size_t size_bytes, int silence_ms)
{
    return transfer(c, WRITE, (void *)data, size_bytes, silence_ms);
}

void channel_next_head(const struct channel *c, uint64_t payload_bytes, uint8_t *into)
{
    struct frame frame = {OP_REPLICA_WRITE, htobe16(c->key_bytes), htobe64(c->number + 1), htobe64(AFTER_FLUSH),
                          htobe64(payload_bytes)};
    memcpy(into, &frame, sizeof frame);
    memcpy(into + sizeof frame, c->key, c->key_bytes);
}
