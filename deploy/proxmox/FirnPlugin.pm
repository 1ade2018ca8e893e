package PVE::Storage::Custom::FirnPlugin;

# The storage type "firn" of Proxmox VE: see docs/reference/proxmox.md.

use v5.28;
use warnings;

use Digest::SHA qw(sha256_hex);
use File::Basename qw(dirname);
use File::Path qw(make_path);
use File::Temp;
use List::Util qw(any first min sum0);
use POSIX qw(ceil);

use PVE::RESTEnvironment qw(log_warn);
use PVE::Tools qw(file_get_contents file_set_contents run_command);

use PVE::Storage::Custom::Firn::Client;
use PVE::Storage::Custom::Firn::Device;

use base qw(PVE::Storage::Plugin);

use constant {
    Client => 'PVE::Storage::Custom::Firn::Client',
    Device => 'PVE::Storage::Custom::Firn::Device',
    OLDEST_API => 10,
    NEWEST_API => 15,
    MAX_NAME => 63,
    MAX_PREFIX => 20,
    # Hosts read a template through this snapshot, which any gateway serves.
    BASE => 'base',
    STREAM => 'raw+size',
};

# Settings

sub api {
    my ($version, $age) = (PVE::Storage->APIVER, PVE::Storage->APIAGE);
    die "Firn needs version ${\OLDEST_API} of the storage API, and this host has $version:"
        . " upgrade it to Proxmox VE 8 or newer\n"
        if $version < OLDEST_API;
    die "this Proxmox VE no longer takes version ${\NEWEST_API} of the storage API:"
        . " upgrade the package firn\n"
        if $version - $age > NEWEST_API;
    return min($version, NEWEST_API);
}

sub type { return 'firn' }

sub plugindata {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => { password => 1 },
    };
}

sub properties {
    return {
        'firn-api' => {
            description => "HOST:PORT of the API of Firn's servers, separated by commas."
                . " Hosts that have joined the Firn cluster need none.",
            type => 'string',
        },
        'firn-ca' => {
            description => "File with the authority of the certificates at firn-api.",
            type => 'string',
            format => 'pve-storage-path',
        },
        'firn-cluster' => {
            description => "UUID of the Firn cluster. Hosts that reach another one are refused.",
            type => 'string',
            pattern => '[0-9a-f-]{36}',
        },
        'firn-prefix' => {
            description => "Start of the names of this storage's volumes in Firn.",
            type => 'string',
            pattern => '[a-z0-9](?:[a-z0-9-]*[a-z0-9])?',
            maxLength => MAX_PREFIX,
        },
        'firn-replicas' => {
            description => "Copies of each new disk. The default is 3 on three servers or more.",
            type => 'string',
            enum => [qw(1 3 5)],
        },
    };
}

sub options {
    return {
        'firn-prefix' => { optional => 1, fixed => 1 },
        map { $_ => { optional => 1 } } qw(firn-api firn-ca firn-cluster firn-replicas password),
        qw(bwlimit content disable format nodes shared),
    };
}

# If the storage were not shared, a migration would copy each disk and remove the original.
sub check_config {
    my ($class, $storeid, $config, $create, @rest) = @_;
    my $checked = $class->SUPER::check_config($storeid, $config, $create, @rest);
    $checked->{shared} = 1 if $create || exists $checked->{shared};
    return $checked;
}

my sub save_token {
    my ($storeid, $token) = @_;
    my $file = PVE::Storage::Custom::Firn::Client::token_file($storeid);
    return unlink $file if !defined $token;
    make_path(dirname($file));
    file_set_contents($file, "$token\n", 0600);
}

# Returns a client with a token that is not saved yet, and the file that has it meanwhile.
my sub trial {
    my ($storeid, $scfg, $token) = @_;
    return Client->new($storeid, $scfg, '') if !defined $token;
    my $file = File::Temp->new(DIR => '/run');
    $file->printflush($token);
    return (Client->new($storeid, $scfg, $file->filename), $file);
}

my sub replicas {
    my ($scfg, $status) = @_;
    return $scfg->{'firn-replicas'} // ($status->{nodes}->@* >= 3 ? 3 : 1);
}

# Two Proxmox clusters have the same guest IDs, and often the same storage names, but never one authority.
my sub default_prefix {
    my ($storeid) = @_;
    my $hash = substr(sha256_hex($storeid, file_get_contents('/etc/pve/pve-root-ca.pem')), 0, 6);
    return substr(lc($storeid) =~ tr/a-z0-9/-/cr, 0, MAX_PREFIX - length("-$hash")) . "-$hash";
}

sub on_add_hook {
    my ($class, $storeid, $scfg, %sensitive) = @_;
    my $prefix = $scfg->{'firn-prefix'} //= default_prefix($storeid);
    my $all = PVE::Storage::config()->{ids};
    for my $other (grep { $_ ne $storeid } keys %$all) {
        die "storage '$other' has the prefix '$prefix' already: choose another --firn-prefix\n"
            if ($all->{$other}->{'firn-prefix'} // '') eq $prefix;
    }
    my ($firn, $file) = trial($storeid, $scfg, $sensitive{password});
    my $status = $firn->status();
    $scfg->{'firn-cluster'} = $status->{cluster_id};
    log_warn("disks get one replica until Firn has three servers: add them with `firn invite`")
        if !$scfg->{'firn-replicas'} && replicas($scfg, $status) == 1;
    save_token($storeid, $sensitive{password});
    return;
}

# A wrong token would stall running guests at their next connection, so it is tried first.
sub on_update_hook_full {
    my ($class, $storeid, $scfg, $update, $delete, $sensitive) = @_;
    return if !exists $sensitive->{password};
    if (defined $sensitive->{password}) {
        my %new = (%$scfg, %$update);
        delete @new{ @{ $delete // [] } };
        my ($firn, $file) = trial($storeid, \%new, $sensitive->{password});
        $firn->status();
    }
    save_token($storeid, $sensitive->{password});
    return;
}

sub on_update_hook {
    my ($class, $storeid, $update, %sensitive) = @_;
    my $scfg = PVE::Storage::config()->{ids}->{$storeid};
    return $class->on_update_hook_full($storeid, $scfg, $update, [], \%sensitive);
}

sub on_delete_hook {
    my ($class, $storeid) = @_;
    save_token($storeid, undef);
    return;
}

# Names

sub parse_volname {
    my ($class, $volname) = @_;
    my ($base, $base_vmid, $name, $kind, $vmid) =
        $volname =~ m{\A(?:(base-(\d+)-[\w.-]+)/)?((vm|base)-(\d+)-[\w.-]+)\z}a
        or die "'$volname' is no name of a disk on Firn: write it like vm-100-disk-0\n";
    return ('images', $name, $vmid, $base, $base_vmid, $kind eq 'base' ? 1 : undef, 'raw');
}

my sub disk {
    my %disk;
    @disk{qw(type name vmid base base_vmid is_base)} = __PACKAGE__->parse_volname(@_);
    return \%disk;
}

my sub prefix {
    my ($scfg) = @_;
    return "$scfg->{'firn-prefix'}." if defined $scfg->{'firn-prefix'};
    die "a storage of type firn lacks firn-prefix: remove it, and add it with `pvesm add firn`\n";
}

my sub volume {
    my ($scfg, $volname) = @_;
    return prefix($scfg) . disk($volname)->{name};
}

# "pve." sets them apart from the snapshots of schedules and backups.
my sub snapshot {
    my ($scfg, $volname, $snap) = @_;
    $snap =~ m/\A[\w-]+\z/a or die "snapshot '$snap': use letters, digits, '-' and '_'\n";
    $snap = "x.x${snap}x" if $snap =~ m/\A[_-]|[_-]\z/; # Firn wants letters or digits there
    return volume($scfg, $volname) . "\@pve.$snap";
}

my sub export {
    my ($scfg, $volname, $snap) = @_;
    return snapshot($scfg, $volname, $snap) if $snap;
    return volume($scfg, $volname) . (disk($volname)->{is_base} ? '@' . BASE : '');
}

my sub device {
    my ($storeid, $scfg, $volname, $snap) = @_;
    return Device->new(Client->new($storeid, $scfg), export($scfg, $volname, $snap));
}

sub filesystem_path {
    my ($class, $scfg, $volname, $snap) = @_;
    my $path = Device->new(undef, export($scfg, $volname, $snap))->path();
    return wantarray ? ($path, disk($volname)->{vmid}, 'images') : $path;
}

# The inherited method needs the device, which `qm showcmd` does not have.
sub qemu_blockdev_options {
    my ($class, $scfg, $storeid, $volname, $machine, $options) = @_;
    my $path = $class->filesystem_path($scfg, $volname, $options->{'snapshot-name'});
    return { driver => 'host_device', filename => $path };
}

# The storage

my sub cluster_status {
    my ($storeid, $scfg, $cache) = @_;
    return $cache->{firn}->{$storeid} //= Client->new($storeid, $scfg)->status();
}

sub activate_storage {
    my ($class, $storeid, $scfg, $cache) = @_;
    cluster_status($storeid, $scfg, $cache);
    return 1;
}

sub get_identity {
    my ($class, $scfg, $storeid) = @_;
    return cluster_status($storeid, $scfg)->{cluster_id} . "/$scfg->{'firn-prefix'}";
}

sub status {
    my ($class, $storeid, $scfg, $cache) = @_;
    my $status = cluster_status($storeid, $scfg, $cache);
    for my $device (Device->snapshots_of(Client->new($storeid, $scfg), prefix($scfg) . '*')) {
        eval { $device->detach_if_forgotten(); 1 } or warn $@;
    }
    my $replicas = replicas($scfg, $status);
    my $room = first { $_->{replicas} == $replicas } @{ $status->{free_for_data} // [] };
    my $free = $room ? $room->{bytes} : 0;
    my $taken = sum0(map { $_->{taken_bytes} // 0 } map { $_->{disks}->@* } $status->{nodes}->@*);
    my $used = int($taken / $replicas);
    return ($free + $used, $free, $used, 1);
}

sub list_images {
    my ($class, $storeid, $scfg, $vmid, $vollist, $cache) = @_;
    my ($prefix, @images) = (prefix($scfg));
    for my $volume (cluster_status($storeid, $scfg, $cache)->{volumes}->@*) {
        next if $volume->{unfinished} || $volume->{state} eq 'deleting';
        my ($name, $owner) = $volume->{name} =~ m/\A\Q$prefix\E((?:vm|base)-(\d+)-.+)/ or next;
        my ($base) = ($volume->{parent} // '') =~ m/\A\Q$prefix\E(base-\d+-.+)\@/;
        my $volid = "$storeid:" . ($base ? "$base/$name" : $name);
        next if $vollist ? !any { $_ eq $volid } @$vollist : defined $vmid && $owner != $vmid;
        my %image = (volid => $volid, format => 'raw', vmid => $owner, size => $volume->{size_bytes});
        $image{used} = $volume->{used_bytes} if defined $volume->{used_bytes};
        push @images, \%image;
    }
    return \@images;
}

sub volume_has_feature {
    my ($class, $scfg, $feature, $storeid, $volname, $snap) = @_;
    my @features =
        $snap ? qw(copy snapshot)
        : disk($volname)->{is_base} ? qw(copy clone sparseinit)
        : qw(copy snapshot sparseinit template rename);
    return (any { $_ eq $feature } @features) ? 1 : undef;
}

# Disks

my sub replica_flag {
    my ($scfg) = @_;
    return map { "--replicas=$_" } $scfg->{'firn-replicas'} // ();
}

sub alloc_image {
    my ($class, $storeid, $scfg, $vmid, $format, $name, $kib) = @_;
    die "Firn stores no '$format' disks: choose the format raw\n" if $format ne 'raw';
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    die "the name '$name' must begin with 'vm-$vmid-'\n" if $name !~ m/\Avm-$vmid-/;
    # The memory of a snapshot is named after it.
    my $room = MAX_NAME - length(prefix($scfg));
    if ($name =~ m/\Avm-\d+-state-/ && (length($name) > $room || $name =~ m/[_-]\z/)) {
        my $hash = '-' . substr(sha256_hex($name), 0, 8);
        $name = substr($name, 0, $room - length($hash)) . $hash;
    }
    Client->new($storeid, $scfg)
        ->run('volume', 'create', volume($scfg, $name), ceil($kib) * 1024, replica_flag($scfg));
    return $name;
}

# A stopped guest may have left its disk active on the host from which it was migrated.
my sub detach_all {
    my ($firn, $volume, $vmid) = @_;
    Device->new($firn, $volume)->vacate($vmid);
    $_->detach() for Device->snapshots_of($firn, $volume);
}

sub free_image {
    my ($class, $storeid, $scfg, $volname) = @_;
    my ($firn, $volume) = (Client->new($storeid, $scfg), volume($scfg, $volname));
    detach_all($firn, $volume, disk($volname)->{vmid});
    $firn->run_unless(Client->NOT_FOUND, 'volume', 'rm', $volume, '--yes');
    return undef;
}

sub volume_size_info {
    my ($class, $scfg, $storeid, $volname) = @_;
    my $volume = Client->new($storeid, $scfg)->run('volume', 'show', volume($scfg, $volname));
    my ($size) = $volume->{size_bytes} =~ m/(\d+)/; # callers hand it to programs, so no taint
    return wantarray ? (int($size), 'raw', $volume->{used_bytes} // 0, undef) : int($size);
}

sub volume_resize {
    my ($class, $scfg, $storeid, $volname, $bytes, $running, $snap) = @_;
    die "a template or snapshot cannot grow: resize a clone of it\n"
        if $snap || disk($volname)->{is_base};
    Client->new($storeid, $scfg)->run('volume', 'resize', volume($scfg, $volname), $bytes);
    device($storeid, $scfg, $volname)->await_size($bytes);
    return 1;
}

# Returns the new volname.
my sub rename_disk {
    my ($firn, $scfg, $volname, $name) = @_;
    my ($from, $to) = (volume($scfg, $volname), volume($scfg, $name));
    detach_all($firn, $from, disk($volname)->{vmid});
    $firn->run('detach', $from); # fails if another host uses it
    $firn->run('volume', 'rename', $from, $to);
    return join('/', disk($volname)->{base} // (), disk($name)->{name});
}

sub rename_volume {
    my ($class, $scfg, $storeid, $volname, $vmid, $name) = @_;
    $name ||= $class->find_free_diskname($storeid, $scfg, $vmid);
    die "the disks of templates cannot be renamed: make a full clone\n"
        if any { disk($_)->{is_base} } $volname, $name;
    return "$storeid:" . rename_disk(Client->new($storeid, $scfg), $scfg, $volname, $name);
}

# Templates

# Each use of a template repeats this if the snapshot is missing, as after a restore from a backup.
my sub seal {
    my ($firn, $volume) = @_;
    $firn->run('volume', 'set', $volume, 'read-only=on');
    $firn->run_unless(Client->EXISTS, 'snapshot', 'create', "$volume\@" . BASE);
}

sub create_base {
    my ($class, $storeid, $scfg, $volname) = @_;
    die "'$volname' is a template already\n" if disk($volname)->{is_base};
    my ($firn, $volume) = (Client->new($storeid, $scfg), volume($scfg, $volname));
    die "'$volname' has an older snapshot '${\BASE}', which its clones would get:"
        . " remove it with `firn snapshot rm $volume\@${\BASE}`\n"
        if $firn->snapshot_id("$volume\@" . BASE);
    my $base = rename_disk($firn, $scfg, $volname, disk($volname)->{name} =~ s/\Avm-/base-/r);
    # Proxmox must learn the new name in any case.
    eval { seal($firn, volume($scfg, $base)); 1 } or log_warn($@);
    return $base;
}

sub clone_image {
    my ($class, $scfg, $storeid, $volname, $vmid, $snap) = @_;
    die "only templates have linked clones: make a full clone\n"
        if $snap || !disk($volname)->{is_base};
    my $firn = Client->new($storeid, $scfg);
    my $name = $class->find_free_diskname($storeid, $scfg, $vmid);
    my @clone = ('volume', 'clone', export($scfg, $volname), volume($scfg, $name), replica_flag($scfg));
    if (!$firn->run_unless(Client->NOT_FOUND, @clone)) {
        seal($firn, volume($scfg, $volname));
        $firn->run(@clone);
    }
    return disk($volname)->{name} . "/$name";
}

# Snapshots

sub volume_snapshot {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    Client->new($storeid, $scfg)->run('snapshot', 'create', snapshot($scfg, $volname, $snap));
    return undef;
}

# A container's writes may still be in this host's memory, and its backup mounts without a journal.
sub volume_snapshot_needs_fsfreeze { return 1 }

sub volume_snapshot_delete {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    my ($firn, $snapshot) = (Client->new($storeid, $scfg), snapshot($scfg, $volname, $snap));
    $firn->status(); # in another cluster, the snapshot would seem to be gone
    Device->new($firn, $snapshot)->detach();
    $firn->run('snapshot', 'rm', $snapshot, '--yes') if $firn->snapshot_id($snapshot);
    return undef;
}

# Proxmox asks this for all disks before it stops the guest and rolls the first one back.
sub volume_rollback_is_possible {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    my ($firn, $snapshot) = (Client->new($storeid, $scfg), snapshot($scfg, $volname, $snap));
    die "Firn has no snapshot $snapshot: see `firn snapshot ls`\n" if !$firn->snapshot_id($snapshot);
    my $name = volume($scfg, $volname);
    for my $quota (grep { !$_->{without_snapshots} } $firn->run('quota', 'ls')->@*) {
        my $pattern = quotemeta($quota->{pattern}) =~ s/\\\*\z/.*/r;
        next if $name !~ m/\A$pattern\z/i;
        my $volume = $firn->run('volume', 'show', $name);
        next if $volume->{reverting_to}; # it has that snapshot already
        die "a rollback needs room for one more snapshot of $name, and the quota for"
            . " '$quota->{pattern}' has none: remove snapshots, or raise it with `firn quota set`\n"
            if $quota->{taken_bytes} + $volume->{size_bytes} * $volume->{replicas} > $quota->{limit_bytes};
    }
    return 1;
}

sub volume_snapshot_rollback {
    my ($class, $scfg, $storeid, $volname, $snap) = @_;
    my $firn = Client->new($storeid, $scfg);
    device($storeid, $scfg, $volname)->vacate(disk($volname)->{vmid});
    my $kept = $firn->run('volume', 'revert', snapshot($scfg, $volname, $snap))->{kept};
    # Proxmox has asked to discard that state, and would never show or remove its snapshot.
    eval { $firn->run('snapshot', 'rm', $kept, '--yes'); 1 } or log_warn($@);
    return undef;
}

# Devices

sub activate_volume {
    my ($class, $storeid, $scfg, $volname, $snap) = @_;
    my ($firn, $export) = (Client->new($storeid, $scfg), export($scfg, $volname, $snap));
    my $device = Device->new($firn, $export);
    if ($export !~ m/\@/) {
        $device->attach_disk(disk($volname)->{vmid});
        return 1;
    }
    my $id = $firn->snapshot_id($export);
    if (!$id && !$snap) {
        seal($firn, volume($scfg, $volname));
        $id = $firn->snapshot_id($export);
    }
    # A clone from a snapshot also activates the cloud-init disk, which has none, and is not read.
    return 1 if !$id && $volname =~ m/-cloudinit\z/;
    $device->attach_snapshot($id // die "Firn has no snapshot $export: see `firn snapshot ls`\n");
    return 1;
}

sub deactivate_volume {
    my ($class, $storeid, $scfg, $volname, $snap) = @_;
    my ($firn, $volume) = (Client->new($storeid, $scfg), volume($scfg, $volname));
    if ($snap) {
        device($storeid, $scfg, $volname, $snap)->detach_if_unused();
    } elsif (!disk($volname)->{is_base}) { # another clone may be about to open a template
        Device->new($firn, $volume)->detach();
        $_->detach_if_unused() for Device->snapshots_of($firn, $volume);
    }
    return 1;
}

sub map_volume {
    my ($class, $storeid, $scfg, $volname, $snap) = @_;
    $class->activate_volume($storeid, $scfg, $volname, $snap);
    return scalar $class->filesystem_path($scfg, $volname, $snap);
}

# Import and export

sub volume_import_formats {
    my ($class, $scfg, $storeid, $volname, $snap, $since, $with_snapshots) = @_;
    return $with_snapshots || defined $since ? () : (STREAM);
}

sub volume_export_formats {
    my ($class, @args) = @_;
    return $class->volume_import_formats(@args);
}

my sub check_stream {
    my ($format, $since, $with_snapshots) = @_;
    die "Firn imports and exports only whole disks without snapshots, in the format ${\STREAM}\n"
        if $format ne STREAM || $with_snapshots || defined $since;
}

sub volume_export {
    my ($class, $scfg, $storeid, $fh, $volname, $format, $snap, $since, $with_snapshots) = @_;
    check_stream($format, $since, $with_snapshots);
    my $device = device($storeid, $scfg, $volname, $snap);
    my $was_attached = $device->attached();
    $class->activate_volume($storeid, $scfg, $volname, $snap);
    eval {
        PVE::Storage::Plugin::write_common_header($fh, $device->attached()->{size_bytes});
        run_command(['dd', 'if=' . $device->path(), 'bs=4M', 'iflag=direct', 'status=progress'],
            output => '>&' . fileno($fh));
    };
    my $failure = $@;
    eval { $class->deactivate_volume($storeid, $scfg, $volname, $snap) if !$was_attached; 1 }
        or warn $@;
    die $failure if $failure;
    return;
}

sub volume_import {
    my ($class, $scfg, $storeid, $fh, $volname, $format, $snap, $since, $with_snapshots, $may_rename) = @_;
    check_stream($format, $since, $with_snapshots);
    my ($firn, $disk) = (Client->new($storeid, $scfg), disk($volname));
    my %taken = map { $_->{name} => 1 } $firn->status()->{volumes}->@*;
    my $name = $disk->{name};
    if ($taken{ volume($scfg, $name) }) {
        die "'$storeid:$name' exists already: choose another name\n" if !$may_rename;
        $name = $class->find_free_diskname($storeid, $scfg, $disk->{vmid});
        $name =~ s/\Avm-/base-/ if $disk->{is_base};
    }
    my $volume = volume($scfg, $name);
    die "another import of '$storeid:$name' is under way, or was killed:"
        . " wait for it, or run `firn volume rm $volume.part`\n"
        if $taken{"$volume.part"};
    my $bytes = PVE::Storage::Plugin::read_common_header($fh);
    my @import = ('volume', 'import', '-', $volume, "--size=$bytes", '--format=raw', replica_flag($scfg));
    push @import, map { "--nbd=$_" } ($firn->gateways())[0] // ();
    push @import, map { "--nbd-tls-ca=$_" } $scfg->{'firn-ca'} // ();
    my ($code, $why) = $firn->attempt(\@import, input => '<&' . fileno($fh));
    if ($code) {
        if ($code != Client->EXISTS) {
            my ($stays) = $firn->attempt(['volume', 'rm', "$volume.part", '--yes']);
            $why =~ s/\. What was written.*//s if !$stays;
        }
        $firn->fail($code, $why);
    }
    seal($firn, $volume) if $disk->{is_base};
    return "$storeid:$name";
}

1;
