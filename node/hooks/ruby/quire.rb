# frozen_string_literal: true

require_relative 'quire_returning'

# Loads Quire's extension into the gem sqlite3 when the app first requires that. `quire run` makes Ruby require this file
# before the app, from version 2.7 on. No failure here may reach the app.
module Quire
  @loaded = false

  # The gem is usable as soon as its classes have their methods, whichever way it was required.
  def self.load_once
    return if @loaded || !defined?(SQLite3::Database) || !SQLite3::Database.method_defined?(:execute)

    @loaded = true
    SQLite3::Statement.prepend(QuireReturning)
    db = SQLite3::Database.new(':memory:')
    db.enable_load_extension(true)
    # Makes Quire's VFS the default one, as QUIRE_DEFAULT_VFS says.
    db.load_extension(ENV.fetch('QUIRE_EXTENSION'))
    db.close
  rescue StandardError, ScriptError => e
    warn "quire: the gem sqlite3 can't load SQLite extensions: #{e.message}. It can read replicated databases but " \
         'not write them.'
  end
end

# Intercepts the app's calls of require.
module Kernel
  alias require_before_quire require

  def require(name)
    required = require_before_quire(name)
    Quire.load_once
    required
  end
  private :require, :require_before_quire
end
