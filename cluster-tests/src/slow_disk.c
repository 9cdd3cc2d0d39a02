/* A library for LD_PRELOAD that delays fsync, fdatasync and pread in one process, like a slow disk.
 *
 * The environment variable SLOW_DISK names a file with up to three decimal numbers: the delay of a sync and of a read,
 * in milliseconds, and the rate of the disk in KiB/s. With a rate, a sync also takes the time of what pwrite has
 * written since the last one. The file is read again every 5 ms during a delay, so a reset ends a long delay.
 * Nothing else changes: after a sync the data is on the disk. Reads that do not wait for the disk (preadv2 with
 * RWF_NOWAIT) are not delayed. Each delayed read adds a byte to the file that SLOW_DISK_READS names. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { STEP_MS = 5 };

enum { SYNC, READ, RATE };

/* By descriptor. */
static long unsynced_bytes[4096];

static long *unsynced(int file)
{
    return &unsynced_bytes[(unsigned)file % (sizeof unsynced_bytes / sizeof *unsynced_bytes)];
}

static long told_ms(int what, long bytes)
{
    const char *path = getenv("SLOW_DISK");
    char text[32] = "";
    long told[3] = { 0, 0, 0 };
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    if (file < 0)
        return 0;
    if (read(file, text, sizeof text - 1) < 0)
        text[0] = 0;
    close(file);
    sscanf(text, "%ld %ld %ld", &told[SYNC], &told[READ], &told[RATE]);
    return told[what] + (told[RATE] > 0 ? bytes * 1000 / 1024 / told[RATE] : 0);
}

static void wait_as_told(int what, long bytes)
{
    struct timespec step = { 0, STEP_MS * 1000000L };
    long waited;
    for (waited = 0; waited < told_ms(what, bytes); waited += STEP_MS)
        nanosleep(&step, 0);
}

static void count_read(void)
{
    const char *path = getenv("SLOW_DISK_READS");
    int file = path ? open(path, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600) : -1;
    if (file < 0)
        return;
    if (write(file, ".", 1) != 1)
        abort();
    close(file);
}

int fsync(int file)
{
    static int (*next)(int);
    if (!next)
        next = (int (*)(int))dlsym(RTLD_NEXT, "fsync");
    wait_as_told(SYNC, __atomic_exchange_n(unsynced(file), 0, __ATOMIC_RELAXED));
    return next(file);
}

int fdatasync(int file)
{
    static int (*next)(int);
    if (!next)
        next = (int (*)(int))dlsym(RTLD_NEXT, "fdatasync");
    wait_as_told(SYNC, __atomic_exchange_n(unsynced(file), 0, __ATOMIC_RELAXED));
    return next(file);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t offset)
{
    static ssize_t (*next)(int, void *, size_t, off64_t);
    if (!next)
        next = (ssize_t (*)(int, void *, size_t, off64_t))dlsym(RTLD_NEXT, "pread64");
    if (told_ms(READ, 0) > 0)
        count_read();
    wait_as_told(READ, 0);
    return next(file, bytes, count, offset);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset)
{
    static ssize_t (*next)(int, const void *, size_t, off64_t);
    if (!next)
        next = (ssize_t (*)(int, const void *, size_t, off64_t))dlsym(RTLD_NEXT, "pwrite64");
    __atomic_fetch_add(unsynced(file), count, __ATOMIC_RELAXED);
    return next(file, bytes, count, offset);
}
