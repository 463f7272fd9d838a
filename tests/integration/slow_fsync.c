/* Preloaded into a server, this makes its background fsyncs slow, as on a busy disk. */
#define _GNU_SOURCE
#include <unistd.h>

int fdatasync(int fd) {
    (void)fd;
    if (gettid() != getpid()) sleep(2);
    return 0;
}
