# frozen_string_literal: true

require 'sqlite3'
require_relative '../quire_returning' unless defined?(QuireReturning) # `quire run` loads it, too.

SQLite3::Statement.prepend(QuireReturning)

# Opens SQLite databases that Quire replicates, with the gem sqlite3.
module Quire
  # The extension: this gem's, or the one that `quire run` has loaded already.
  EXTENSION = ENV.fetch('QUIRE_EXTENSION', File.expand_path('libquire_vfs.so', __dir__))
  # How long a statement waits for its turn to write, in seconds. It outlasts the election of a leader.
  TIMEOUT = 10
  # What SQLite raises where Quire may have refused something.
  REFUSALS = [
    SQLite3::BusyException, SQLite3::CantOpenException, SQLite3::FullException, SQLite3::IOException,
    SQLite3::ReadOnlyException
  ].freeze

  # Adds Quire's reason to an error, in which SQLite reports only "disk I/O error". The block fetches the reason.
  def self.explained(error)
    why = yield.to_s
    return error if why.empty? || error.message.include?(why)

    error.exception("#{error.message}: #{why}")
  rescue SQLite3::Exception
    error # The connection is closed, or the query failed.
  end

  # A statement that adds Quire's reasons to what it raises.
  module Statement
    attr_writer :database

    def step
      super
    rescue *REFUSALS => e
      raise Quire.explained(e) { @database.quire_error }, cause: nil
    end
  end

  # A connection that adds Quire's reasons to what it and its statements raise.
  module Connection
    def initialize(file, *)
      super
    rescue SQLite3::CantOpenException => e
      raise Quire.explained(e) { Quire.newest_error(File.basename(file)) }, cause: nil
    end

    def prepare(sql)
      statement = SQLite3::Statement.new(self, sql).extend(Statement)
      statement.database = self
      return statement unless block_given?

      begin
        yield statement
      ensure
        statement.close unless statement.closed?
      end
    rescue *REFUSALS => e
      raise Quire.explained(e) { quire_error }, cause: nil
    end

    # Why Quire refused this connection something last; nothing for an ordinary file.
    def quire_error
      statement = SQLite3::Statement.new(self, 'PRAGMA quire_error')
      statement.step&.first
    ensure
      statement&.close
    end
  end

  # A connection to a replicated database.
  class Database < SQLite3::Database
    prepend Connection

    # Waits in Ruby, so that other threads run meanwhile: one of them may be what this one waits for.
    def wait_for_turns(seconds)
      deadline = nil
      busy_handler do |count|
        now = Process.clock_gettime(Process::CLOCK_MONOTONIC)
        deadline = now + seconds if count.zero?
        sleep(0.001) if now < deadline
        now < deadline
      end
    end
  end

  # Opens a replicated database: DIR/db/NAME.db, where DIR is a node's --data-dir. The first open creates it. Takes the
  # options of SQLite3::Database.new, and `timeout` in seconds.
  def self.open(file, timeout: TIMEOUT, **options)
    loader
    db = Database.new(File.expand_path(file), options, 'quire')
    db.wait_for_turns(timeout)
    return db unless block_given?

    begin
      yield db
    ensure
      db.close
    end
  end

  # Has SQLite3::Database.new open replicated databases, too: for libraries that open a file themselves, such as Active
  # Record. Other files stay as they are.
  def self.load
    loader.execute('SELECT load_extension(?, ?)', [EXTENSION, 'sqlite3_quiredefault_init'])
    SQLite3::Database.prepend(Connection)
  end

  # The newest reason in this process for refusing a file of this name.
  def self.newest_error(name)
    why = loader.get_first_value('SELECT quire_error()')
    why if why.include?(name)
  end

  # The connection that has loaded the extension. It serves `quire_error()`. The gem closes it in a forked process.
  def self.loader
    return @loader if @loader && !@loader.closed?

    @loader = SQLite3::Database.new(':memory:').tap do |db|
      db.enable_load_extension(true)
      db.load_extension(EXTENSION)
    end
  end
  private_class_method :loader
end
