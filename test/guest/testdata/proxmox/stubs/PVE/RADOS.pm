package PVE::RADOS;

# Needs a cluster of Ceph, and is never called.

1;
