/* Linked into SQLite's `testfixture`. Its tests constantly delete and recreate test.db and inspect test.db-wal, which
** they must not do to a node's files. So this registers a default VFS, "names", that maps file names to databases. All
** other methods are those of the underlying VFS.
**
** Through Quire (QUIRE_EXTENSION, and QUIRE_FIXTURE_DB for a node's db/ directory): a name that doesn't exist becomes
** a symlink to a new database of the node, and NAME-wal a symlink to its WAL. Deleting test.db deletes the link, so the
** next open gets a new database. An existing file, such as one that a test has saved and restored, is copied into a new
** database of the node with the backup API, after its WAL or journal has been applied.
**
** On plain files, with QUIRE_FIXTURE_WAL: a new database starts like a node's, empty and in WAL mode. With
** QUIRE_FIXTURE_VACUUM, new databases of both kinds have auto_vacuum, which can't be enabled later. */
#include "sqlite3.h"
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define PAGE 1024 /* testfixture's default page size */

static sqlite3_vfs names, *base_vfs;
static const char *directory; /* db/ of a node, or null */
static int is_wal, is_vacuum;
static __thread int is_copying; /* disables the mapping during an import */

/* Writes an unused database path of the node to `out`. Returns 0 if it doesn't fit. */
static int new_target(char *out, size_t size) {
  static int count = 0;
  int n = snprintf(out, size, "%s/f%d-%d.db", directory, (int)getpid(), __sync_add_and_fetch(&count, 1));
  return n > 0 && (size_t)n < size;
}

static int is_replicated(const char *path) {
  return directory != 0 && strncmp(path, directory, strlen(directory)) == 0;
}

/* Creates a replicated database, passing the page size as a URI parameter. Avoids SQLite's allocator, as the tests
** count its calls. */
static int create_replicated(const char *name, int page_size) {
  size_t length = strlen(name) + 1;
  char *text = calloc(1, length + 64); /* four zeros precede the name; no journal or WAL name follows */
  sqlite3_file *file = calloc(1, base_vfs->szOsFile);
  int code = SQLITE_NOMEM, flags = 0;
  if (text != 0 && file != 0) {
    memcpy(text + 4, name, length);
    strcpy(text + 4 + length, "page_size");
    snprintf(text + 4 + length + sizeof "page_size", 8, "%d", page_size);
    code = base_vfs->xOpen(base_vfs, text + 4, file, SQLITE_OPEN_MAIN_DB | SQLITE_OPEN_READWRITE | SQLITE_OPEN_CREATE,
                          &flags);
    if (file->pMethods) {
      file->pMethods->xClose(file);
    }
  }
  free(text);
  free(file);
  return code;
}

/* An empty database in WAL mode: one page (see "The SQLite Database File Format", 1.3 and 1.6). */
static int create_plain(const char *name) {
  unsigned char page[PAGE] = "SQLite format 3";
  char wal[PATH_MAX + 8];
  int fd = open(name, O_WRONLY | O_CREAT | O_EXCL, 0644);
  page[16] = PAGE >> 8, page[18] = page[19] = 2;
  page[21] = 64, page[22] = page[23] = 32;
  page[27] = page[31] = page[95] = 1; /* change counter, size in pages, version valid for */
  page[100] = 13;                     /* a leaf of a table, without cells */
  page[105] = PAGE >> 8;
  page[55] = (unsigned char)is_vacuum; /* the largest root page */
  if (fd < 0 || write(fd, page, sizeof page) != sizeof page || close(fd) != 0) {
    return SQLITE_CANTOPEN;
  }
  /* Removes the WAL of an earlier database, as SQLite does when it finds an empty file. */
  snprintf(wal, sizeof wal, "%s-wal", name);
  unlink(wal);
  return SQLITE_OK;
}

/* Copies a plain database file with the backup API. */
static int copy_database(const char *from, const char *to) {
  sqlite3 *source = 0, *target = 0;
  int code = sqlite3_open_v2(from, &source, SQLITE_OPEN_READWRITE, "unix");
  if (code == SQLITE_OK) {
    code = sqlite3_open_v2(to, &target, SQLITE_OPEN_READWRITE, base_vfs->zName);
  }
  if (code == SQLITE_OK) {
    sqlite3_backup *backup = sqlite3_backup_init(target, "main", source, "main");
    if (backup != 0) {
      sqlite3_backup_step(backup, -1);
      sqlite3_backup_finish(backup);
    }
    code = sqlite3_errcode(target);
  }
  sqlite3_close(source);
  sqlite3_close(target);
  return code;
}

/* Imports a plain file into the node, if it is a SQLite database, and replaces it with a link. */
static void import(const char *path) {
  unsigned char head[18] = {0};
  char target[PATH_MAX], other[PATH_MAX + 16];
  int fd = open(path, O_RDONLY), n = 0, page_size;
  if (fd >= 0) {
    n = (int)read(fd, head, sizeof head);
    close(fd);
  }
  page_size = head[16] << 8 | head[17];
  page_size = page_size == 1 ? 65536 : page_size;
  if (n < (int)sizeof head || memcmp(head, "SQLite format 3", 16) != 0 || !new_target(target, sizeof target)
      || create_replicated(target, page_size) != SQLITE_OK || copy_database(path, target) != SQLITE_OK) {
    return;
  }
  unlink(path);
  snprintf(other, sizeof other, "%s-wal", path);
  unlink(other);
  if (symlink(target, path) != 0) {
    perror(path);
  }
}

static int full_pathname(sqlite3_vfs *vfs, const char *name, int size, char *out) {
  int code = base_vfs->xFullPathname(base_vfs, name, size, out);
  char link[PATH_MAX + 8], wal[PATH_MAX + 8], target[PATH_MAX];
  struct stat there;
  (void)vfs;
  if ((code & 0xff) != SQLITE_OK || directory == 0 || is_copying) {
    return code;
  }
  if (code == SQLITE_OK && !is_replicated(out)) {
    int is_there = lstat(out, &there) == 0 || (is_vacuum && errno == ENOENT && create_plain(out) == SQLITE_OK);
    if (!is_there) {
      if (errno != ENOENT || !new_target(target, sizeof target) || symlink(target, out) != 0) {
        return code;
      }
    } else if (lstat(out, &there) == 0 && S_ISREG(there.st_mode) && there.st_size > 0) {
      is_copying = 1;
      import(out);
      is_copying = 0;
    }
    snprintf(link, sizeof link, "%s", out);
    code = base_vfs->xFullPathname(base_vfs, link, size, out);
  } else if (name[0] == '/') {
    snprintf(link, sizeof link, "%s", name);
  } else if (getcwd(wal, sizeof wal) == 0 || snprintf(link, sizeof link, "%s/%s", wal, name) >= PATH_MAX) {
    return code;
  }
  if (is_replicated(out)) {
    /* The host's VFS reports that it followed a symlink. The test must not see that. */
    code = SQLITE_OK;
    strncat(link, "-wal", sizeof link - strlen(link) - 1);
    snprintf(wal, sizeof wal, "%s-wal", out);
    if (symlink(wal, link) != 0 && errno != EEXIST) {
      perror(link);
    }
  }
  return code;
}

/* Whether this open would create a main database file. */
static int is_new(const char *name, int flags) {
  return name != 0 && (flags & SQLITE_OPEN_MAIN_DB) && (flags & SQLITE_OPEN_CREATE) && access(name, F_OK) != 0;
}

static int open_file(sqlite3_vfs *vfs, const char *name, sqlite3_file *file, int flags, int *out) {
  int code = SQLITE_OK;
  (void)vfs;
  file->pMethods = 0;
  if (is_new(name, flags)) {
    if (is_replicated(name)) {
      code = create_replicated(name, PAGE);
    } else if (directory == 0 && is_wal) {
      create_plain(name); /* if this fails, so does SQLite's open, which reports it */
    }
  }
  return code == SQLITE_OK ? base_vfs->xOpen(base_vfs, name, file, flags, out) : code;
}

static void load(const char *extension) {
  char *error = 0;
  sqlite3 *loader = 0;
  if (sqlite3_open(":memory:", &loader) != SQLITE_OK
      || sqlite3_db_config(loader, SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 1, NULL) != SQLITE_OK
      || sqlite3_load_extension(loader, extension, "sqlite3_quiredefault_init", &error) != SQLITE_OK) {
    fprintf(stderr, "can't load %s: %s\n", extension, error ? error : sqlite3_errmsg(loader));
    exit(1);
  }
  sqlite3_close(loader);
}

/* SQLite's SQLITE_EXTRA_INIT: called at the end of each sqlite3_initialize(), which makes the host's VFS the default. */
int fixture_names(const char *unused) {
  (void)unused;
  if (base_vfs == 0) {
    const char *extension = getenv("QUIRE_EXTENSION");
    directory = extension ? getenv("QUIRE_FIXTURE_DB") : 0;
    is_vacuum = getenv("QUIRE_FIXTURE_VACUUM") != 0;
    is_wal = is_vacuum || getenv("QUIRE_FIXTURE_WAL") != 0;
    if (extension != 0) {
      load(extension);
    }
    base_vfs = sqlite3_vfs_find(0);
    names = *base_vfs;
    names.pNext = 0;
    names.zName = "names";
    names.xOpen = open_file;
    names.xFullPathname = full_pathname;
  }
  return sqlite3_vfs_register(&names, 1);
}
