//! Integration tests of replicas and their stores. They share one binary, because each binary links RocksDB and
//! openraft again.

mod fleet;

mod availability;
mod disk_full;
mod force_new_cluster;
mod health;
mod integrity;
mod lost_writes;
mod releases;
mod repair;
mod reverted;
mod salvage;
mod single;
mod slow_disk;
mod snapshots;
mod store_size;
mod three;
