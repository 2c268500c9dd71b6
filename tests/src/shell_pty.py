"""`quire shell` at a terminal: prompts, several lines, completion, history, Ctrl-C and Ctrl-D.

Arguments: the program, a node's address, a directory for the history.
"""

import fcntl
import os
import pty
import re
import select
import stat
import struct
import subprocess
import sys
import termios
import time

program, address, directory = sys.argv[1:]
history = os.path.join(directory, "state", "history")
OUTPUT_TIMEOUT = 60
UP, TAB, INTERRUPT, END, ENTER = "\x1b[A", "\t", "\x03", "\x04", "\r"


class Terminal:
    """A shell at a terminal of its own."""

    def __init__(self):
        self.pid, self.fd = pty.fork()
        if self.pid == 0:
            os.environ.update(TERM="xterm", QUIRE_HISTORY=history)
            os.execv(program, [program, "shell", address])
        fcntl.ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", 50, 160, 0, 0))
        self.text = ""

    def wait(self, pattern, timeout=OUTPUT_TIMEOUT):
        """Waits for this in what came since the last `type`, without what moves the cursor; whether it came."""
        deadline = time.monotonic() + timeout
        while not re.search(pattern, re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]|\r", "", self.text), re.S):
            left = deadline - time.monotonic()
            if left <= 0 and timeout < OUTPUT_TIMEOUT:
                return False
            assert left > 0, f"waited for {pattern!r}; there is {self.text!r}"
            if select.select([self.fd], [], [], left)[0]:
                try:
                    self.text += os.read(self.fd, 65536).decode(errors="replace")
                except OSError:
                    raise AssertionError(f"it ended while {pattern!r} was waited for: {self.text!r}")
        return True

    def type(self, text, pattern):
        self.text = ""
        os.write(self.fd, text.encode())
        self.wait(pattern)

    def interrupt(self):
        """Ctrl-C until the statement has ended: when it runs can't be seen from here. Pressed once more than needed, it
        would end the next statement, so wait for the response to each."""
        self.text = ""
        deadline = time.monotonic() + OUTPUT_TIMEOUT
        while "interrupted" not in self.text:
            assert time.monotonic() < deadline, f"it isn't interrupted; there is {self.text!r}"
            os.write(self.fd, INTERRUPT.encode())
            self.wait("interrupted", timeout=5)
        self.wait(r"Error: interrupted.*" + PROMPT)

    def end(self):
        """Ctrl-D; the exit status."""
        os.write(self.fd, END.encode())
        deadline = time.monotonic() + OUTPUT_TIMEOUT
        while True:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                return os.waitstatus_to_exitcode(status)
            assert time.monotonic() < deadline, "it doesn't end"
            if select.select([self.fd], [], [], 0.05)[0]:
                try:
                    os.read(self.fd, 65536)
                except OSError:
                    pass


PROMPT = r"quire:main> $"
OPEN = r"\n\s*\.\.\.> $"

shell = Terminal()
shell.wait(r"Type \.help for help.*" + PROMPT)
shell.type("CREATE TABLE terminal(alpha, beta);" + ENTER, r"\n" + PROMPT)
# A statement of several lines, a table as its result.
shell.type("INSERT INTO terminal" + ENTER, OPEN)
shell.type("VALUES('one', 'a'||char(27)||'[2J');" + ENTER, r"changes: 1.*" + PROMPT)
# Nothing of a value reaches the terminal as a command.
shell.type("SELECT * FROM terminal;" + ENTER, r"\| alpha \| beta\s+\|.*\| one   \| a\^\[\[2J \|.*" + PROMPT)
assert "a\x1b[2J" not in shell.text, shell.text
# Completion of a table, a column, a keyword and a command.
shell.type("SELECT count(*) FROM term" + TAB, r"FROM terminal$")
shell.type(" WHERE alp" + TAB, r"WHERE alpha$")
shell.type(" isn" + TAB, r"isnull$")
shell.type(";" + ENTER, r"\| +0 \|.*" + PROMPT)
shell.type(".tab" + TAB, r"\.tables$")
shell.type(ENTER, r"terminal.*" + PROMPT)
# A table that was just made is known.
shell.type("CREATE TABLE afterwards(x);" + ENTER, r"\n" + PROMPT)
shell.type("SELECT 7 FROM afterw" + TAB, r"FROM afterwards$")
shell.type(INTERRUPT, r"\n" + PROMPT)
# So is one that another client has made.
subprocess.run([program, "shell", address, "CREATE TABLE elsewhere(migrated)"], check=True)
shell.type("SELECT elsewhere.migr" + TAB, r"elsewhere\.migrated$")
# Ctrl-C forgets a line, and a statement over lines.
shell.type(INTERRUPT, r"\n" + PROMPT)
shell.type("SELECT 'never" + ENTER, r"\n\s*'\.\.\.> $")
shell.type(INTERRUPT, r"\n" + PROMPT)
# It ends a statement that runs, and the shell continues.
shell.type("WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) SELECT max(n) FROM c;" + ENTER, r"\n$")
shell.interrupt()
# What is pasted, or typed while a statement runs, is kept: of 20 statements one ran.
inserts = "".join(f"INSERT INTO afterwards VALUES({n});" + ENTER for n in range(20))
shell.type(inserts + "SELECT 'all '||count(*) AS n FROM afterwards;" + ENTER, r"\| all 20 +\|.*" + PROMPT)
slow = "WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c WHERE n < 300000) SELECT max(n) FROM c;"
shell.type(slow + ENTER, r"\n$")
shell.type(inserts + "SELECT 'now '||count(*) AS n FROM afterwards;" + ENTER, r"\| now 40 +\|.*" + PROMPT)
# An error is marked, a row that is wider than the terminal has a line for each value.
shell.type(
    "SELECT 1 FORM terminal;" + ENTER, r'near "terminal": syntax error\n  SELECT 1 FORM terminal;\n {16}\^.*' + PROMPT
)
shell.type(f"SELECT 1 AS id, '{'x' * 200}' AS long;" + ENTER, r"-- row 1\n  id = 1\nlong = x+\n.*" + PROMPT)
# Irreversible commands need a confirmation.
for answer in ("no" + ENTER, INTERRUPT):
    shell.type(".remove 7" + ENTER, r"Type 7 to continue: $")
    shell.type(answer, r"nothing was changed.*" + PROMPT)
# An empty result says so, and NULL differs from the empty text.
shell.type("SELECT 1 WHERE 0;" + ENTER, r"\n\(no rows\)\n.*" + PROMPT)
shell.type("SELECT NULL AS a, '' AS b;" + ENTER, r"\| NULL \|   \|.*" + PROMPT)
shell.type("help" + ENTER, r"See what is there.*" + PROMPT)
# What other shells have for it is understood.
shell.type(r"\d terminal" + ENTER, r"CREATE TABLE terminal\(alpha, beta\);.*" + PROMPT)
shell.type("show tables;" + ENTER, r"afterwards.*" + PROMPT)
shell.type(r"\copy terminal" + ENTER, r"there is no command \.\\copy; \.help lists them.*" + PROMPT)
# A write that it ends blocks no other writer.
shell.type(".timeout 10m" + ENTER, r"\n" + PROMPT)
shell.type(
    "INSERT INTO terminal(alpha) WITH RECURSIVE c(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM c) SELECT max(n) FROM c;"
    + ENTER,
    r"\n$",
)
shell.interrupt()
shell.type("DELETE FROM terminal WHERE alpha = 'none';" + ENTER, r"changes: 0.*" + PROMPT)
shell.type("SELECT 'goes on';" + ENTER, r"\| goes on +\|.*" + PROMPT)
# The prompt shows an open transaction.
shell.type("BEGIN;" + ENTER, r"quire:main\*> $")
shell.type("ROLLBACK;" + ENTER, r"\n" + PROMPT)
assert shell.end() == 0
assert stat.S_IMODE(os.stat(history).st_mode) == 0o600, oct(os.stat(history).st_mode)

# The next shell remembers, a statement of several lines as one.
shell = Terminal()
shell.wait(PROMPT)
shell.type(UP, r"ROLLBACK;$")
shell.type(UP * 2, r"goes on';$")
shell.type(ENTER, r"\| goes on +\|.*" + PROMPT)
lines = open(history).read()
assert "INSERT INTO terminal\\nVALUES" in lines and "never" not in lines, lines
os.write(shell.fd, ("exit" + ENTER).encode())
assert os.waitstatus_to_exitcode(os.waitpid(shell.pid, 0)[1]) == 0
