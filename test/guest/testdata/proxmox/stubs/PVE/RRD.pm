package PVE::RRD;

# Needs the cluster's statistics, and is never called.

1;
