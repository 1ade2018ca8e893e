package PVE::RPCEnvironment;

# Stands in for the cluster's users and permissions: root may do everything.

use v5.36;

use base qw(PVE::RESTEnvironment);

sub get { return PVE::RESTEnvironment->get() }
sub check { return 1 }
sub check_any { return 1 }
sub log_cluster_msg { }
sub PVE::AccessControl::remove_storage_access { }

1;
