# frozen_string_literal: true

# The app of packaging/tests/scenarios.py, with the gem sqlite3. It writes in two threads, which wait for each other.
require 'quire/sqlite'

action, file = ARGV
rows = action == 'write' ? ['tea'] * 25 : ['x' * (2 << 20)]

Thread.report_on_exception = false
threads = Array.new(action == 'write' ? 2 : 1) do
  Thread.new do
    Quire.open(file) do |db|
      db.execute('CREATE TABLE IF NOT EXISTS t(item)')
      db.get_first_value('INSERT INTO t VALUES (?) RETURNING rowid', [rows.pop]) if action == 'returning'
      rows.each do |row|
        db.transaction(:immediate) { db.execute('INSERT INTO t VALUES (?)', [row]) }
      end
    end
  end
end
threads.each(&:join)
puts Quire.open(file).get_first_value('SELECT count(*) FROM t')
