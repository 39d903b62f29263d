// Preloaded into a node under callgrind. Slows the monotonic clock from the moment, in nanoseconds, that appears in the
// file $SLOW_SINCE.

#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SLOWDOWN 100
#define SECOND_NS 1000000000L
// The clock is ahead of the kernel's, or absolute deadlines would end early and make threads spin.
#define AHEAD_SECONDS 86400
// Relative deadlines do end early. This limits how often.
#define TIMER_SLACK_NS 40000000

static volatile long *slow_since;

__attribute__((constructor)) static void set_up(void) {
    prctl(PR_SET_TIMERSLACK, TIMER_SLACK_NS);
    int file = open(getenv("SLOW_SINCE"), O_RDONLY);
    slow_since = mmap(NULL, sizeof(long), PROT_READ, MAP_SHARED, file, 0);
    if (slow_since == MAP_FAILED) abort();
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock != CLOCK_MONOTONIC) return result;
    long now = time->tv_sec * SECOND_NS + time->tv_nsec;
    long since = slow_since ? *slow_since : 0;
    if (since && now > since) now = since + (now - since) / SLOWDOWN;
    time->tv_sec = now / SECOND_NS + AHEAD_SECONDS;
    time->tv_nsec = now % SECOND_NS;
    return result;
}
