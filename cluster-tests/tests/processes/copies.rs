//! Backups, replicas and archives, and the ways back to an earlier state.

pub mod archive;
pub mod archive_encrypted;
pub mod backup;
pub mod backup_rotation;
pub mod cloned_host;
pub mod cluster_from_copy;
pub mod follower;
pub mod full_archive;
pub mod lagging;
pub mod lost_archive;
pub mod old_archive;
pub mod other_directory;
pub mod own_archive;
pub mod picky_s3;
pub mod plans;
pub mod readers;
pub mod replicate;
pub mod restore;
pub mod rough_restore;
pub mod rough_s3;
pub mod s3_server;
pub mod undo;
pub mod way_back;
pub mod wrong_clocks;
