# frozen_string_literal: true

# Outside a transaction, `INSERT … RETURNING` commits after its last row, or else in `sqlite3_reset`, where a failure
# ends the process. So such a statement runs to completion before it returns its first row. For the hook, which needs
# the syntax of Ruby 2.7, and for the gem quire-sqlite.
module QuireReturning
  # Quoted text, a comment, or in group 1 a reserved word that no query has. It never backtracks.
  TOKEN = %r{'[^']*+'? | "[^"]*+"? | `[^`]*+`? | \[[^\]]*+ | --[^\n]*+ | /\*.*?(?:\*/|\z) |
             (?<![\w$:@\x80-\xff]) (into|update|delete) (?![\w$\x80-\xff])}imnx

  # Whether a statement that returns rows also writes. The remainder is the text that follows it in `sql`.
  def self.writes?(sql, remainder)
    sql.delete_suffix(remainder).scan(TOKEN) { |(word)| return true if word } if /returning/i.match?(sql)
    false
  end

  # Prepend this to SQLite3::Statement.
  def initialize(database, sql)
    super
    extend(Prefetching) if !closed? && column_count.positive? && QuireReturning.writes?(sql.to_str.b, remainder.b)
  end

  # A statement that fetches all its rows at the first step.
  module Prefetching
    def step
      return super if closed?

      @prefetched ||= [].tap do |rows|
        while (row = super)
          rows << row
        end
      end
      @done = @prefetched.empty?
      @prefetched.shift
    end

    def done?
      @done ||= false
    end

    def reset!
      @prefetched = @done = nil
      super
    end
  end
end
