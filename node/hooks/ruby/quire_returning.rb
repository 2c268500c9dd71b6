# frozen_string_literal: true

# Outside a transaction, `INSERT … RETURNING` commits after its last row, or else in `sqlite3_reset`, whose error the
# gem sqlite3 ignores. So such a statement runs to completion before it returns its first row. For the hook, which needs
# the syntax of Ruby 2.7, and for the gem quire-sqlite.
module QuireReturning
  # Prepend this to SQLite3::Statement.
  def initialize(database, sql)
    super
    # A query that matches by accident is merely read at once.
    returning = /\A(?!\s*select\b)(?=.*\breturning\b).*\b(?:insert|replace|update|delete)\b/im
    extend(Prefetching) if !closed? && column_count.positive? && returning.match?(sql.to_str.b)
  end

  # A statement that fetches all its rows at the first step.
  module Prefetching
    def step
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
