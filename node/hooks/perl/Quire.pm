package Quire;

# Loads Quire's extension into DBD::SQLite when the app first uses that. `quire run` makes Perl load this module before the app, from
# version 5.26 on. No failure here may reach the app.

use strict;
use warnings;

my $MODULE = 'DBD/SQLite.pm';

sub load_extension {
    require DBI;
    my $db = DBI->connect( 'dbi:SQLite:dbname=:memory:', q{}, q{}, { RaiseError => 1, PrintError => 0 } );
    $db->sqlite_enable_load_extension(1);

    # Makes Quire's VFS the default one, as QUIRE_DEFAULT_VFS says.
    $db->sqlite_load_extension( $ENV{QUIRE_EXTENSION} );
    $db->disconnect;
    return;
}

# Perl calls this hook before it searches its directories for a module.
sub Quire::INC {
    my ( $self, $name ) = @_;
    return if $name ne $MODULE;
    @INC = grep { !ref || $_ != $self } @INC;
    my ($path) = grep { -f } map { "$_/$MODULE" } grep { !ref } @INC;
    return if !defined $path;

    # The module is compiled here, under its path, so Perl gets an empty source.
    $INC{$MODULE} = $path;
    require $path;

    # The app may have made errors and warnings fatal.
    local ( $@, $SIG{__DIE__}, $SIG{__WARN__} );
    eval { load_extension(); 1 } or do {
        my $why = $@ || 'unknown';
        chomp $why;
        warn "quire: DBD::SQLite can't load SQLite extensions: $why. It can read replicated databases but not write them.\n";
    };
    return \'1;';
}

unshift @INC, bless [], __PACKAGE__;

1;
