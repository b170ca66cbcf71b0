/* A library to preload. It shifts the time of day by the 64-bit number of seconds in the file $CLOCK_OFFSET.
 * Debian 12's libfaketime makes Python's time.sleep fail unless it also shifts the monotonic clock. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static int (*real)(clockid_t, struct timespec *);
static volatile int64_t *offset;

__attribute__((constructor)) static void load(void) {
    int file = open(getenv("CLOCK_OFFSET"), O_RDONLY);
    if ((offset = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0)) == MAP_FAILED) abort();
    close(file);
    real = dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    if (!real) load();
    int failed = real(clock, now);
    if (!failed && clock == CLOCK_REALTIME) now->tv_sec += *offset;
    return failed;
}

time_t time(time_t *copy) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return copy ? *copy = now.tv_sec : now.tv_sec;
}
