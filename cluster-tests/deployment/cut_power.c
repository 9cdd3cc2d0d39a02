/* Preloaded by test_power.py. Each sync adds a byte to the file $SYNC_COUNT. The sync with the number $CUT_AT never
 * happens: it stops its process group, and leaves the file $CUT_FLAG. With $NO_SYNCS, no sync does anything. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int counted(long call, int fd) {
    const char *count = getenv("SYNC_COUNT"), *cut_at = getenv("CUT_AT");
    if (count) {
        int file = open(count, O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
        long number = write(file, "s", 1) == 1 ? lseek(file, 0, SEEK_CUR) : 0;
        close(file);
        if (cut_at && number >= atol(cut_at)) {
            close(open(getenv("CUT_FLAG"), O_WRONLY | O_CREAT | O_CLOEXEC, 0600));
            for (;;) kill(0, SIGSTOP);
        }
    }
    return getenv("NO_SYNCS") ? 0 : syscall(call, fd);
}

int fsync(int fd) { return counted(SYS_fsync, fd); }
int fdatasync(int fd) { return counted(SYS_fdatasync, fd); }
int syncfs(int fd) { return counted(SYS_syncfs, fd); }
