/* Preloaded into the processes of one machine by the tests of power cuts, and only there: a node, and the apps that use
 * its databases. An operation that changes files of the data directory is done, and written to a journal, under one lock,
 * so that the journal has the operations in their order. A sync goes to the journal alone, which makes it cheap. Once
 * the power is off no operation returns. recorder.rs has the layout of the control file and of the journal.
 *
 * An operation that isn't wrapped here, such as a write through a mapping, shows as a difference between the files and
 * the journal, and fails the test. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

struct control {
    uint32_t lock;    /* 0: free, 1: held, 2: held, and there may be waiters */
    uint32_t off;     /* the power is off */
    uint64_t end;     /* bytes in the journal */
    uint32_t fuse;    /* the power goes off at the so many-th sync or change of names from now; 0: it stays on */
    uint32_t sync_us; /* how long a sync takes */
};

enum kind { WRITE = 1, SIZE, CREATE, MAKE_DIR, REMOVE, RENAME, SYNC, SYNC_DIR };

struct record {
    uint32_t kind;
    uint32_t len; /* of what follows: data or path */
    uint64_t inode;
    uint64_t at;   /* WRITE: offset; SIZE: size; CREATE, MAKE_DIR: mode; SYNC: where the journal ended when the sync began */
    uint64_t time; /* of the file's last change, in ns; SYNC: whether only data is synced */
};

static struct control *control;
static const char *directory;
static int journal = -1;

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("QUIRE_RECORDER_CONTROL"), *out = getenv("QUIRE_RECORDER_JOURNAL");
    directory = getenv("QUIRE_RECORDER_DIR");
    int fd = path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    journal = out ? open(out, O_WRONLY | O_CLOEXEC) : -1;
    void *map = mmap(NULL, sizeof(struct control), PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (!directory || journal < 0 || map == MAP_FAILED) {
        fputs("recorder: the control file or the journal can't be opened\n", stderr);
        _exit(99);
    }
    close(fd);
    control = map;
}

#define NEXT(name) \
    static __typeof__(&name) real; \
    if (!real) real = (__typeof__(&name))dlsym(RTLD_NEXT, #name)

static void let_go(void) {
    if (__atomic_exchange_n(&control->lock, 0, __ATOMIC_SEQ_CST) == 2)
        syscall(SYS_futex, &control->lock, FUTEX_WAKE, 1, NULL, NULL, 0);
}

/* Takes the lock; does not return once the power is off. */
static void hold(int burns) {
    uint32_t found = 0;
    if (!__atomic_compare_exchange_n(&control->lock, &found, 1, 0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST))
        while (__atomic_exchange_n(&control->lock, 2, __ATOMIC_SEQ_CST))
            syscall(SYS_futex, &control->lock, FUTEX_WAIT, 2, NULL, NULL, 0);
    if (burns && control->fuse && --control->fuse == 0) __atomic_store_n(&control->off, 1, __ATOMIC_SEQ_CST);
    if (!__atomic_load_n(&control->off, __ATOMIC_SEQ_CST)) return;
    let_go();
    for (;;) pause();
}

static void append(const void *data, size_t len) {
    if (syscall(SYS_pwrite64, journal, data, len, control->end) != (long)len) {
        fputs("recorder: the journal can't be written\n", stderr);
        _exit(99);
    }
    control->end += len;
}

/* Writes a record and the first `len` bytes of `data` to the journal. The lock is held. */
static void record(struct record head, const struct iovec *data, size_t len) {
    head.len = (uint32_t)len;
    append(&head, sizeof head);
    for (; len; data++) {
        size_t part = data->iov_len < len ? data->iov_len : len;
        if (part) append(data->iov_base, part);
        len -= part;
    }
}

static uint64_t changed(const struct stat *file) {
    return (uint64_t)file->st_mtim.tv_sec * 1000000000 + (uint64_t)file->st_mtim.tv_nsec;
}

static int is_inside(const char *path) {
    size_t len = strlen(directory);
    return strncmp(path, directory, len) == 0 && (path[len] == '/' || !path[len]);
}

/* Whether a descriptor is of a file or directory in the data directory, and its path. */
static int is_ours(int fd, struct stat *file, char path[PATH_MAX]) {
    char link[64];
    if (!control || fstat(fd, file) || !(S_ISREG(file->st_mode) || S_ISDIR(file->st_mode))) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t len = readlink(link, path, PATH_MAX - 1);
    if (len < 0) return 0;
    path[len] = 0;
    return is_inside(path);
}

/* Whether a name is in the data directory, and its full path. */
static int is_our_name(int dir, const char *name, char path[PATH_MAX]) {
    char link[64] = "/proc/self/cwd";
    ssize_t len = 0;
    if (!control || !name) return 0;
    if (name[0] != '/') {
        if (dir != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", dir);
        len = readlink(link, path, PATH_MAX - 1);
        if (len < 0) return 0;
        path[len++] = '/';
    }
    if ((size_t)len + strlen(name) >= PATH_MAX) return 0;
    strcpy(path + len, name);
    return is_inside(path);
}

static ssize_t put(int fd, const struct iovec *data, int count, off_t at) {
    struct stat file;
    char path[PATH_MAX];
    NEXT(pwritev);
    static __typeof__(&writev) next;
    if (!next) next = (__typeof__(&writev))dlsym(RTLD_NEXT, "writev");
    int ours = is_ours(fd, &file, path);
    if (ours) hold(0);
    ssize_t done = at < 0 ? next(fd, data, count) : real(fd, data, count, at);
    if (!ours) return done;
    if (done > 0 && fstat(fd, &file) == 0) {
        if (at < 0) at = lseek(fd, 0, SEEK_CUR) - done;
        record((struct record){WRITE, 0, file.st_ino, (uint64_t)at, changed(&file)}, data, (size_t)done);
    }
    let_go();
    return done;
}

ssize_t write(int fd, const void *data, size_t len) { return put(fd, &(struct iovec){(void *)data, len}, 1, -1); }
ssize_t writev(int fd, const struct iovec *data, int count) { return put(fd, data, count, -1); }
ssize_t pwrite(int fd, const void *data, size_t len, off_t at) {
    return put(fd, &(struct iovec){(void *)data, len}, 1, at);
}
ssize_t pwrite64(int fd, const void *data, size_t len, off64_t at) { return pwrite(fd, data, len, at); }
ssize_t pwritev(int fd, const struct iovec *data, int count, off_t at) { return put(fd, data, count, at); }
ssize_t pwritev64(int fd, const struct iovec *data, int count, off64_t at) { return put(fd, data, count, at); }

int ftruncate(int fd, off_t len) {
    struct stat file;
    char path[PATH_MAX];
    NEXT(ftruncate);
    if (!is_ours(fd, &file, path)) return real(fd, len);
    hold(0);
    int result = real(fd, len);
    if (result == 0 && fstat(fd, &file) == 0)
        record((struct record){SIZE, 0, file.st_ino, (uint64_t)len, changed(&file)}, NULL, 0);
    let_go();
    return result;
}
int ftruncate64(int fd, off64_t len) { return ftruncate(fd, len); }

/* Reserving space changes a file's time and nothing else, like a write of no bytes. */
int fallocate(int fd, int mode, off_t at, off_t len) {
    struct stat file;
    char path[PATH_MAX];
    NEXT(fallocate);
    if (mode != FALLOC_FL_KEEP_SIZE || !is_ours(fd, &file, path)) return real(fd, mode, at, len);
    hold(0);
    int result = real(fd, mode, at, len);
    if (fstat(fd, &file) == 0) record((struct record){WRITE, 0, file.st_ino, 0, changed(&file)}, NULL, 0);
    let_go();
    return result;
}
int fallocate64(int fd, int mode, off64_t at, off64_t len) { return fallocate(fd, mode, at, len); }

/* What had ended before a sync began is on the disk when the sync ends. */
static int sync_file(int fd, int only_data) {
    struct stat file;
    char path[PATH_MAX];
    if (!is_ours(fd, &file, path)) return 0;
    hold(1);
    uint64_t end = control->end;
    let_go();
    uint32_t us = control->sync_us;
    if (us) nanosleep(&(struct timespec){us / 1000000, (long)(us % 1000000) * 1000}, NULL);
    hold(1);
    int is_dir = S_ISDIR(file.st_mode);
    struct record head = {is_dir ? SYNC_DIR : SYNC, 0, file.st_ino, end, (uint64_t)only_data};
    record(head, &(struct iovec){path, strlen(path)}, is_dir ? strlen(path) : 0);
    let_go();
    return 1;
}

int fsync(int fd) {
    NEXT(fsync);
    return sync_file(fd, 0) ? 0 : real(fd);
}
int fdatasync(int fd) {
    NEXT(fdatasync);
    return sync_file(fd, 1) ? 0 : real(fd);
}

static int open_at(int dir, const char *name, int flags, mode_t mode) {
    struct stat file;
    char path[PATH_MAX];
    NEXT(openat);
    if (!(flags & (O_CREAT | O_TRUNC)) || !is_our_name(dir, name, path)) return real(dir, name, flags, mode);
    hold(1);
    int existed = stat(path, &file) == 0;
    int fd = real(dir, name, flags, mode);
    if (fd >= 0 && fstat(fd, &file) == 0) {
        if (!existed)
            record((struct record){CREATE, 0, file.st_ino, file.st_mode & 07777, changed(&file)},
                   &(struct iovec){path, strlen(path)}, strlen(path));
        else if (flags & O_TRUNC)
            record((struct record){SIZE, 0, file.st_ino, 0, changed(&file)}, NULL, 0);
    }
    let_go();
    return fd;
}

#define MODE(flags) \
    mode_t mode = 0; \
    if ((flags) & O_CREAT || ((flags) & O_TMPFILE) == O_TMPFILE) { \
        va_list more; \
        va_start(more, flags); \
        mode = va_arg(more, mode_t); \
        va_end(more); \
    }

int open(const char *name, int flags, ...) {
    MODE(flags)
    return open_at(AT_FDCWD, name, flags, mode);
}
int open64(const char *name, int flags, ...) {
    MODE(flags)
    return open_at(AT_FDCWD, name, flags, mode);
}
int openat(int dir, const char *name, int flags, ...) {
    MODE(flags)
    return open_at(dir, name, flags, mode);
}
int openat64(int dir, const char *name, int flags, ...) {
    MODE(flags)
    return open_at(dir, name, flags, mode);
}

/* Sockets are left out: no restart needs one. */
static int is_socket(const char *path) {
    struct stat file;
    return lstat(path, &file) == 0 && S_ISSOCK(file.st_mode);
}

int renameat2(int from_dir, const char *from, int to_dir, const char *to, unsigned flags) {
    char old[PATH_MAX], new[PATH_MAX];
    NEXT(renameat2);
    if (!is_our_name(from_dir, from, old) || !is_our_name(to_dir, to, new)) return real(from_dir, from, to_dir, to, flags);
    hold(1);
    int socket = is_socket(old), result = real(from_dir, from, to_dir, to, flags);
    struct iovec names[] = {{old, strlen(old) + 1}, {new, strlen(new)}};
    if (result == 0 && !socket) record((struct record){.kind = RENAME}, names, names[0].iov_len + names[1].iov_len);
    let_go();
    return result;
}
int renameat(int from_dir, const char *from, int to_dir, const char *to) { return renameat2(from_dir, from, to_dir, to, 0); }
int rename(const char *from, const char *to) { return renameat2(AT_FDCWD, from, AT_FDCWD, to, 0); }

int unlinkat(int dir, const char *name, int flags) {
    char path[PATH_MAX];
    NEXT(unlinkat);
    if (!is_our_name(dir, name, path)) return real(dir, name, flags);
    hold(1);
    int socket = is_socket(path), result = real(dir, name, flags);
    if (result == 0 && !socket) record((struct record){.kind = REMOVE}, &(struct iovec){path, strlen(path)}, strlen(path));
    let_go();
    return result;
}
int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }
int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }

int mkdir(const char *name, mode_t mode) {
    char path[PATH_MAX];
    NEXT(mkdir);
    if (!is_our_name(AT_FDCWD, name, path)) return real(name, mode);
    hold(1);
    int result = real(name, mode);
    if (result == 0)
        record((struct record){.kind = MAKE_DIR, .at = mode & 07777}, &(struct iovec){path, strlen(path)}, strlen(path));
    let_go();
    return result;
}
