# frozen_string_literal: true

# Abandons `INSERT … RETURNING` in several ways, with a small row and with one that the node refuses.
require 'sqlite3'

SQL = 'INSERT INTO t VALUES (zeroblob(?)), (1) RETURNING 7'
db = SQLite3::Database.new('app.db')
db.execute('CREATE TABLE IF NOT EXISTS t(a)')
reused = db.prepare(SQL)

{
  get_first_value: ->(size) { db.get_first_value(SQL, [size]) },
  query: ->(size) { db.query(SQL, [size]) { |rows| rows.next.first } },
  statement: ->(size) { reused.execute(size).next.first }
}.each do |name, write|
  raise name.to_s unless write.call(1) == 7

  puts "#{name} returned #{write.call(1_500_000)}"
rescue SQLite3::FullException
  next
end

# A query is read row by row, whatever words it has.
seen = 0
db.define_function('see') { seen += 1 }
db.get_first_value("/* update */ SELECT see(), replace('delete', 'returning', '') AS [into] FROM t")
raise "read #{seen} rows" unless seen == 1

puts 'done' if reused.execute(1).to_a == [[7], [7]]
