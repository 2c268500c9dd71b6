# testfixture fixture.tcl FILE: runs one of SQLite's test files. names.c maps file names to databases.

# Keeps the lock bytes at their default offset, which the node uses, too. tester.tcl would move them to 64 KiB.
proc sqlite3_test_control_pending_byte {args} { return $::sqlite_pending_byte }

# Copies a link's content instead of the link, so that a test's copy is an independent file.
rename file fixture_file
proc file {subcommand args} {
  if {$subcommand eq "copy" && [llength $args] <= 3} {
    lassign [lrange $args end-1 end] from to
    if {[fixture_file exists $from] && [fixture_file type $from] eq "link"} {
      if {![catch {fixture_file type $to} type] && $type eq "link"} { fixture_file delete $to }
      set in [open $from rb]
      set out [open $to wb]
      fcopy $in $out
      close $in
      close $out
      return
    }
  }
  # crashsql needs the name of the file whose sync is to crash, as the VFS sees it.
  if {$subcommand eq "nativename" && [info exists ::env(QUIRE_FIXTURE_DB)]} {
    set path [lindex $args 0]
    if {[regexp {^(.*)(-wal|-journal)$} $path all database suffix] || [regexp {^(.*\.db)()$} $path all database suffix]} {
      if {[catch {fixture_file type $database}]} {
        exec ln -s $::env(QUIRE_FIXTURE_DB)/f[pid]-c[incr ::fixture_count].db $database
      }
      if {[fixture_file type $database] eq "link"} { return [fixture_file readlink $database]$suffix }
    }
  }
  uplevel 1 [list fixture_file $subcommand {*}$args]
}

# A test that writes a new WAL replaces the link. Truncating the node's WAL would fence the database.
rename open fixture_open
proc open {path args} {
  if {$args eq "w" && [string match *-wal $path] && ![catch {fixture_file readlink $path}]} { fixture_file delete $path }
  uplevel 1 [list fixture_open $path {*}$args]
}

# A test VFS on top of Quire's uses private shared memory by default, which the node wouldn't see.
if {[info exists env(QUIRE_FIXTURE_DB)]} {
  rename testvfs fixture_testvfs
  proc testvfs {name args} { uplevel 1 [list fixture_testvfs $name -fullshm 1 {*}$args] }
}

set argv0 [lindex $argv 0]
# Part 4 vacuums until the file has three pages of 512 bytes. With the 1024 bytes used here, that never ends.
if {[file tail $argv0] eq "incrvacuum2.test"} { set ::G(match) {incrvacuum2-[1-3]*} }
set argv [lrange $argv 1 end]
source $argv0
