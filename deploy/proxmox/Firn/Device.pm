package PVE::Storage::Custom::Firn::Device;

# This host's devices, and which host may write a disk. A device is named by its export: VOLUME, or
# VOLUME@SNAPSHOT. Each has a unit of systemd, so that it outlives the daemon that has asked for it.

use v5.28;
use warnings;

use File::Path qw(make_path);
use POSIX ();
use Time::HiRes qw(sleep);

use PVE::Cluster;
use PVE::INotify;
use PVE::RESTEnvironment qw(log_warn);
use PVE::Tools qw(file_get_contents file_set_contents run_command);

use PVE::Storage::Custom::Firn::Client;

use constant Client => 'PVE::Storage::Custom::Firn::Client';
use constant {
    # Proxmox deactivates a volume without waiting until QEMU has closed it.
    CLOSE_SECONDS => 15,
    GROW_SECONDS => 60,
    LAPSE_SECONDS => 60,
    LOCK_SECONDS => 300,
    IDLE_SECONDS => 600,
    RETRY_SECONDS => 0.5,
};

# firn-proxmox@.service names it too.
my $run_dir = '/run/firn/proxmox';

sub new {
    my ($class, $firn, $export) = @_;
    $export = PVE::Storage::Custom::Firn::Client::plain($export);
    return bless {
        firn => $firn,
        export => $export,
        files => "$run_dir/$export",
        unit => "firn-proxmox\@$export.service",
    }, $class;
}

# Returns the devices of snapshots that were activated here. $volumes is a name or a pattern.
sub snapshots_of {
    my ($class, $firn, $volumes) = @_;
    return map { $class->new($firn, m{([^/]+)\.env\z}) } glob("$run_dir/$volumes\@*.env");
}

sub path {
    my ($self) = @_;
    return "/dev/firn/$self->{export}";
}

sub locked {
    my ($self, $work, $seconds) = @_;
    make_path($run_dir);
    PVE::Tools::lock_file("$self->{files}.lock", $seconds // LOCK_SECONDS, $work);
    die $@ if $@;
}

# Returns the device's entry in `firn attach ls`, or undef.
sub attached {
    my ($self) = @_;
    return undef if !-e $self->path();
    my ($view) = grep { $_->{volume} eq $self->{export} } $self->{firn}->run('attach', 'ls')->@*;
    return $view;
}

my sub check_lvm {
    my $config = eval { file_get_contents('/etc/lvm/lvm.conf') } // return;
    log_warn("this host's LVM may take over the volume groups of guests:"
        . ' add "r|/dev/nbd.*|" to global_filter in /etc/lvm/lvm.conf')
        if $config !~ m/^[^#\n]*nbd/m;
}

# Starts the device's process. If the device has lost an earlier one, the new one takes it over.
sub start {
    my ($self, $flags) = @_;
    check_lvm();
    file_set_contents("$self->{files}.env", $self->{firn}->attach_settings() . "FLAGS=$flags\n");
    file_set_contents("$self->{files}.log", '');
    return if eval { run_command(['systemctl', 'start', $self->{unit}], errmsg => 'systemd'); 1 };
    my $failure = $@;
    my ($why) = file_get_contents("$self->{files}.log") =~ m/^firn: (.*)/ms;
    $self->forget();
    die "cannot attach $self->{export}: " . ($why // $failure);
}

my sub has_ended {
    my ($unit) = @_;
    my $state = '';
    run_command(['systemctl', 'is-active', $unit], noerr => 1, outfunc => sub { $state .= shift });
    return $state =~ m/\A(?:inactive|failed)/ ? 1 : 0;
}

# Waits for the unit, and not for its job: at a shutdown, systemd holds that back until the guests have
# stopped, which wait for this. The process of a detached device ends without the job.
sub forget {
    my ($self) = @_;
    return if !-e "$self->{files}.env";
    run_command(['systemctl', 'stop', '--no-block', $self->{unit}], errmsg => 'systemd');
    my $end = time + CLOSE_SECONDS;
    sleep RETRY_SECONDS until has_ended($self->{unit}) || time > $end;
    unlink "$self->{files}.env", "$self->{files}.log";
}

# Detaches the device, or returns why it is in use.
sub stop {
    my ($self) = @_;
    if (my $view = $self->attached()) {
        # `firn detach` ignores readers, such as a copy that is under way.
        for my $fd (glob('/proc/[0-9]*/fd/*')) {
            next if (readlink($fd) // '') ne $view->{device};
            my ($pid) = $fd =~ m/(\d+)/;
            return "process $pid has it open; end that first" if $pid != $view->{pid};
        }
        my ($code, $why) = $self->{firn}->attempt(['detach', $self->{export}]);
        return $why if $code == Client->BUSY;
        $self->{firn}->fail($code, $why) if $code;
    }
    $self->forget();
    return undef;
}

sub must_stop {
    my ($self) = @_;
    my $end = time + CLOSE_SECONDS;
    while (my $why = $self->stop()) {
        die "cannot detach $self->{export}: $why\n" if time > $end;
        sleep RETRY_SECONDS;
    }
}

sub detach {
    my ($self) = @_;
    $self->locked(sub { $self->must_stop() });
}

# For snapshots, which several tasks may read at once.
sub detach_if_unused {
    my ($self) = @_;
    $self->locked(sub { $self->stop() });
}

# Proxmox never deactivates the source of most copies, and Firn keeps a snapshot that has clients.
sub detach_if_forgotten {
    my ($self) = @_;
    my $old = sub { time - ((stat "$self->{files}.env")[9] // time) > IDLE_SECONDS };
    $self->locked(sub { $self->stop() if $old->() }, 1) if $old->();
}

# Like attached, but first removes the device of an earlier volume or snapshot of the same name.
sub attached_as {
    my ($self, $id) = @_;
    my $view = $self->attached();
    return $view if !$view || $view->{backend} eq $id;
    $self->must_stop();
    return undef;
}

sub attach_snapshot {
    my ($self, $id) = @_;
    $self->locked(sub {
        my $view = $self->attached_as($id);
        $self->start('') if !$view || !$view->{kept};
        utime undef, undef, "$self->{files}.env";
    });
}

# Proxmox runs a guest only on the node that has its configuration, and moves that only with a quorum.
my sub guest_is_here {
    my ($vmid) = @_;
    my $dir = '/etc/pve/nodes/' . PVE::INotify::nodename();
    return (-e "$dir/qemu-server/$vmid.conf" || -e "$dir/lxc/$vmid.conf")
        && PVE::Cluster::check_cfs_quorum(1);
}

my sub nodes_of {
    my ($volume) = @_;
    return map { s/\..*//r } ($volume->{exclusive_to} // [])->@*;
}

# Attaches a disk of the guest $vmid for writing: see decision 47.
sub attach_disk {
    my ($self, $vmid) = @_;
    my ($firn, $name) = $self->@{qw(firn export)};
    my ($me, $source) = (PVE::INotify::nodename(), $ENV{PVE_MIGRATED_FROM});
    $self->locked(sub {
        my $volume = $firn->run('volume', 'show', $name);
        my @nodes = nodes_of($volume);
        my @others = grep { $_ ne $me } @nodes;
        my $admitted = @others < @nodes;
        my $migrating = $source && grep { $_ eq $source } @others;
        if (my $view = $self->attached_as($volume->{id})) {
            # Beside another host, a device in use is one end of a migration, and an unused one a leftover.
            if ($admitted && (!@others || $migrating || $self->stop())) {
                $self->start('--exclusive') if !$view->{kept};
                return;
            }
            $self->must_stop();
        }
        if ($migrating) {
            # The other host of the last migration may keep its place for some seconds.
            my ($end, @admit) = (time + LAPSE_SECONDS, 'volume', 'admit', $name, (POSIX::uname())[1]);
            sleep RETRY_SECONDS until $firn->run_unless(time < $end ? Client->BUSY : 0, @admit);
            return $self->start('--exclusive');
        }
        if (@others && !$source && guest_is_here($vmid)) {
            print STDERR "taking $name from @others, which can no longer write it\n";
            $firn->run('volume', 'release', $volume->{id}, '--yes');
        }
        $self->start('--exclusive');
        # The invitation of a failed migration may have let this host in beside another one.
        if (my @left = grep { $_ ne $me } nodes_of($firn->run('volume', 'show', $name))) {
            $self->must_stop();
            die "$name is used by @left: stop its guest there first, or migrate it\n";
        }
    });
}

# Frees a disk of the stopped guest $vmid, also from a host that has only just left, or is dead.
sub vacate {
    my ($self, $vmid) = @_;
    $self->detach();
    $self->{firn}->run_unless(Client->NOT_FOUND, 'volume', 'release', $self->{export}, '--yes')
        if guest_is_here($vmid);
}

# QEMU and resize2fs look at the device as soon as the volume has grown.
sub await_size {
    my ($self, $bytes) = @_;
    my $view = $self->attached() // return;
    my $end = time + GROW_SECONDS;
    while (file_get_contents("/sys/block/nbd$view->{index}/size") * 512 < $bytes) {
        die "$self->{export} has grown, but its device has not yet: see `firn attach ls`\n"
            if time > $end;
        sleep RETRY_SECONDS;
    }
}

1;
