package PVE::Storage::Custom::Firn::Client;

# Runs the program firn with the settings of one storage.

use v5.28;
use warnings;

use JSON qw(decode_json);
use PVE::RESTEnvironment;
use PVE::Tools qw(run_command split_list);

# See `firn help exit-codes`.
use constant { NOT_FOUND => 3, EXISTS => 4, BUSY => 5, NO_ANSWER => 6, DENIED => 12 };

# pvestatd asks all storages in turn, so it must not wait long. A task may: guests start at boot
# before the other servers are back.
use constant { POLL_SECONDS => 5, TASK_SECONDS => 120 };

sub token_file {
    my ($storeid) = @_;
    return "/etc/pve/priv/storage/$storeid.pw";
}

sub new {
    my ($class, $storeid, $scfg, $token_file) = @_;
    $token_file //= token_file($storeid);
    my %env;
    $env{FIRN_API} = join(',', split_list($scfg->{'firn-api'})) if $scfg->{'firn-api'};
    $env{FIRN_TLS_CA} = $scfg->{'firn-ca'} if $scfg->{'firn-ca'};
    $env{FIRN_TOKEN_FILE} = $token_file if -e $token_file;
    return bless { storeid => $storeid, cluster => $scfg->{'firn-cluster'}, env => \%env }, $class;
}

# Proxmox's daemons run in taint mode. No shell sees these words, but systemd reads some from a file.
sub plain {
    my ($word) = @_;
    $word =~ m{\A([\w.,:@/=%\[\]-]+)\z}a or die "'$word' has characters that Firn does not take\n";
    return $1;
}

# Returns the exit code, and the decoded answer or the complaint.
sub attempt {
    my ($self, $args, %options) = @_;
    # Neither root's variables nor its `firn login` may make pvesm differ from the daemons.
    local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin', map { plain($_) } $self->{env}->%*);
    my ($out, $errors) = ('', '');
    my $code = run_command(
        ['firn', (map { plain($_) } @$args), '--json'],
        outfunc => sub { $out .= shift },
        errfunc => sub { $errors .= shift . "\n" },
        noerr => 1,
        %options,
    );
    return (0, decode_json($out)) if !$code;
    # Notes may come before the error.
    my $why = eval { JSON->new->decode($errors =~ s/.*^\{/{/msr)->{error} };
    return ($code, $why || $errors || "`firn @$args` was interrupted");
}

sub fail {
    my ($self, $code, $text) = @_;
    my ($storeid, $env) = $self->@{qw(storeid env)};
    $text =~ s/; start `firn up`.*//; # advice for the command line
    $text =~ s/\A--token-file/--password/;
    if ($env->{FIRN_API} && ($code == NO_ANSWER || $text =~ m/--api|--tls/)) {
        $text .= ". Check the storage's firn-api ($env->{FIRN_API}) and firn-ca,"
            . " and `firn health` on a server";
    } elsif ($code == NO_ANSWER) {
        $text .= ". Check `systemctl status firn` and `firn health` on this host";
    } elsif ($code == DENIED && $env->{FIRN_TOKEN_FILE}) {
        $text .= ". To replace the token, run `firn token create NAME` on a server,"
            . " and `pvesm set $storeid --password` here";
    }
    die "storage '$storeid': $text\n";
}

# Returns the answer, or undef after the exit code $tolerated.
sub run_unless {
    my ($self, $tolerated, @args) = @_;
    my ($code, $answer) = $self->attempt(\@args);
    return $answer if !$code;
    $self->fail($code, $answer) if $code != $tolerated;
    return undef;
}

sub run {
    my ($self, @args) = @_;
    return $self->run_unless(0, @args);
}

# Returns `firn status`, if the storage's cluster is the one that answers, and has a majority.
sub status {
    my ($self) = @_;
    my $in_task = PVE::RESTEnvironment->is_worker();
    my $limit = $in_task ? TASK_SECONDS : POLL_SECONDS;
    my ($end, $code, $status) = (time + $limit);
    while (1) {
        ($code, $status) = $self->attempt(['status', "--timeout=${limit}s"]);
        ($code, $status) = (NO_ANSWER, "most of Firn's servers do not answer")
            if !$code && $status->{partial};
        last if $code != NO_ANSWER || !$in_task || time > $end;
        print STDERR "waiting for Firn: $status\n";
        sleep POLL_SECONDS;
    }
    $self->fail($code, $status) if $code;
    # A host that has not joined runs a server of its own, and would keep disks to itself.
    die "storage '$self->{storeid}' is in the Firn cluster $self->{cluster}, but this host reaches"
        . " $status->{cluster_id}. Run `firn invite` on a server, and `firn join` here. If the"
        . " cluster was rebuilt, run `pvesm set $self->{storeid} --firn-cluster ID`\n"
        if $self->{cluster} && $self->{cluster} ne $status->{cluster_id};
    return $status;
}

# Returns the UUID of VOLUME@SNAPSHOT, or undef.
sub snapshot_id {
    my ($self, $snapshot) = @_;
    my ($volume, $name) = split(/\@/, $snapshot);
    my ($found) = grep { $_->{name} eq $name && $_->{state} ne 'removing' }
        ($self->run_unless(NOT_FOUND, 'snapshot', 'ls', $volume) // [])->@*;
    return $found && $found->{id};
}

# Returns the NBD addresses of the running gateways, or nothing if the host finds them by itself.
sub gateways {
    my ($self) = @_;
    return () if !$self->{env}->{FIRN_API};
    return map { $_->{nbd} || () } $self->status()->{gateways}->@*;
}

# Returns the settings of `firn attach`, as a file for systemd.
sub attach_settings {
    my ($self) = @_;
    my %env = ($self->{env}->%*, FIRN_GATEWAY => join(',', $self->gateways()));
    return join('', map { "$_=" . plain($env{$_}) . "\n" } grep { $env{$_} } sort keys %env);
}

1;
