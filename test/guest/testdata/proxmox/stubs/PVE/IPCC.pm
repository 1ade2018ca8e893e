package PVE::IPCC;

# Stands in for the cluster's file system. /etc/pve is a plain folder, and nothing is cached.

use v5.36;

use JSON qw(encode_json);
use PVE::Cluster::IPCConst;

sub ipcc_send_rec($call, $data) {
    return encode_json({ starttime => 1 }) if $call == CFS_IPC_GET_FS_VERSION;
    return '{}' if $call != CFS_IPC_GET_CONFIG;
    open(my $file, '<', '/etc/pve/' . unpack('Z*', $data)) or return undef;
    local $/;
    return (<$file> =~ m/(.*)/s)[0];
}

1;
