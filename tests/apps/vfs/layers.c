/* VFSes that build on the default VFS in the ways that other libraries do. Each function that isn't static makes one of
 * them the default. */
#include <assert.h>
#include <sqlite3.h>
#include <stdlib.h>
#include <string.h>

static sqlite3_vfs layer, *lower;
static int wal_writes;

/* How many writes to a WAL have passed through the shim. */
int count_wal_writes(void) { return wal_writes; }

/* ---- A borrower: it copies the methods of the VFS and of each file, and calls them with its own objects. ---- */

typedef struct {
    sqlite3_io_methods methods;
    int (*close)(sqlite3_file *);
} Table;

static int open_tables;

int count_open_tables(void) { return open_tables; }

static int borrower_close(sqlite3_file *file) {
    Table *table = (Table *)file->pMethods;
    int code = table->close(file);
    free(table);
    open_tables--;
    return code;
}

static int borrower_open(sqlite3_vfs *vfs, const char *name, sqlite3_file *file, int flags, int *out) {
    int code = lower->xOpen(vfs, name, file, flags, out);
    if (code != SQLITE_OK) return code;
    Table *table = malloc(sizeof *table);
    *table = (Table){*file->pMethods, file->pMethods->xClose};
    table->methods.xClose = borrower_close;
    file->pMethods = &table->methods;
    open_tables++;
    return code;
}

void borrower(void) {
    lower = sqlite3_vfs_find(NULL);
    layer = *lower;
    layer.zName = "borrower";
    layer.pAppData = NULL;
    layer.xOpen = borrower_open;
    sqlite3_vfs_register(&layer, 1);
}

/* ---- Shims: they wrap each file, and forward all calls. ---- */

static int copies_names, hides_wal, ignores_version;

typedef struct {
    sqlite3_file base;
    sqlite3_io_methods methods;
    int is_wal;
    sqlite3_filename name;
    sqlite3_file inner[];
} File;

#define INNER ((File *)file)->inner
#define FORWARD(method, ...) return INNER->pMethods->method(INNER, ##__VA_ARGS__)

static int file_close(sqlite3_file *file) {
    int code = INNER->pMethods->xClose(INNER);
    sqlite3_free_filename(((File *)file)->name);
    return code;
}
static int file_read(sqlite3_file *file, void *data, int n, sqlite3_int64 at) { FORWARD(xRead, data, n, at); }
static int file_write(sqlite3_file *file, const void *data, int n, sqlite3_int64 at) {
    wal_writes += ((File *)file)->is_wal;
    FORWARD(xWrite, data, n, at);
}
static int file_truncate(sqlite3_file *file, sqlite3_int64 size) { FORWARD(xTruncate, size); }
static int file_sync(sqlite3_file *file, int flags) { FORWARD(xSync, flags); }
static int file_size(sqlite3_file *file, sqlite3_int64 *size) { FORWARD(xFileSize, size); }
static int file_lock(sqlite3_file *file, int level) { FORWARD(xLock, level); }
static int file_unlock(sqlite3_file *file, int level) { FORWARD(xUnlock, level); }
static int file_reserved(sqlite3_file *file, int *out) { FORWARD(xCheckReservedLock, out); }
static int file_control(sqlite3_file *file, int op, void *arg) { FORWARD(xFileControl, op, arg); }
static int file_sector(sqlite3_file *file) { FORWARD(xSectorSize); }
static int file_device(sqlite3_file *file) { FORWARD(xDeviceCharacteristics); }
static int file_map(sqlite3_file *file, int n, int size, int extend, void volatile **out) {
    FORWARD(xShmMap, n, size, extend, out);
}
static int file_shm_lock(sqlite3_file *file, int first, int n, int flags) { FORWARD(xShmLock, first, n, flags); }
static void file_barrier(sqlite3_file *file) { INNER->pMethods->xShmBarrier(INNER); }
static int file_unmap(sqlite3_file *file, int remove) { FORWARD(xShmUnmap, remove); }
static int file_fetch(sqlite3_file *file, sqlite3_int64 at, int n, void **out) { FORWARD(xFetch, at, n, out); }
static int file_unfetch(sqlite3_file *file, sqlite3_int64 at, void *page) { FORWARD(xUnfetch, at, page); }

/* The name and its URI parameters, in a buffer of their own. */
static sqlite3_filename copy_name(const char *name) {
    const char *parameters[16];
    int n = 0;
    for (; sqlite3_uri_key(name, n); n++) {
        assert(n < 8);
        parameters[2 * n] = sqlite3_uri_key(name, n);
        parameters[2 * n + 1] = sqlite3_uri_parameter(name, parameters[2 * n]);
    }
    return sqlite3_create_filename(name, "", "", n, parameters);
}

static int shim_open(sqlite3_vfs *vfs, const char *name, sqlite3_file *file, int flags, int *out) {
    File *own = (File *)file;
    memset(own, 0, vfs->szOsFile);
    own->is_wal = (flags & SQLITE_OPEN_WAL) != 0;
    if (copies_names && (flags & (SQLITE_OPEN_MAIN_DB | SQLITE_OPEN_WAL))) name = own->name = copy_name(name);
    sqlite3_vfs *target = hides_wal && own->is_wal ? sqlite3_vfs_find("unix") : lower;
    int code = target->xOpen(target, name, INNER, flags, out);
    if (code != SQLITE_OK) return code;
    own->methods = (sqlite3_io_methods){
        ignores_version ? 3 : INNER->pMethods->iVersion,
        file_close, file_read, file_write, file_truncate, file_sync, file_size, file_lock, file_unlock, file_reserved,
        file_control, file_sector, file_device, file_map, file_shm_lock, file_barrier, file_unmap, file_fetch,
        file_unfetch,
    };
    file->pMethods = &own->methods;
    return code;
}

/* A VFS below Quire's must get its own object. */
#define FORWARD_VFS(method, ...) assert(vfs == &layer); return lower->method(lower, __VA_ARGS__)

static int shim_delete(sqlite3_vfs *vfs, const char *name, int sync) { FORWARD_VFS(xDelete, name, sync); }
static int shim_access(sqlite3_vfs *vfs, const char *name, int flags, int *out) {
    FORWARD_VFS(xAccess, name, flags, out);
}
static int shim_path(sqlite3_vfs *vfs, const char *name, int n, char *out) { FORWARD_VFS(xFullPathname, name, n, out); }
static int shim_random(sqlite3_vfs *vfs, int n, char *out) { FORWARD_VFS(xRandomness, n, out); }
static int shim_sleep(sqlite3_vfs *vfs, int microseconds) { FORWARD_VFS(xSleep, microseconds); }
static int shim_time(sqlite3_vfs *vfs, double *out) { FORWARD_VFS(xCurrentTime, out); }

/* It has none of the optional methods, and borrows those for libraries. */
static void install_shim(int version) {
    lower = sqlite3_vfs_find(NULL);
    layer = (sqlite3_vfs){
        .iVersion = version, .szOsFile = sizeof(File) + lower->szOsFile, .mxPathname = lower->mxPathname,
        .zName = "shim", .xOpen = shim_open, .xDelete = shim_delete, .xAccess = shim_access,
        .xFullPathname = shim_path, .xDlOpen = lower->xDlOpen, .xDlError = lower->xDlError, .xDlSym = lower->xDlSym,
        .xDlClose = lower->xDlClose, .xRandomness = shim_random, .xSleep = shim_sleep, .xCurrentTime = shim_time,
    };
    sqlite3_vfs_register(&layer, 1);
}

void shim(void) { install_shim(3); }
void shim_of_version_1(void) { install_shim(1); }
void shim_that_copies_names(void) { copies_names = 1; shim(); }
void shim_that_ignores_versions(void) { ignores_version = 1; shim(); }
void shim_that_hides_the_wal(void) { hides_wal = 1; shim(); }
