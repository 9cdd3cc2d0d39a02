//! Packs, rebases, and the disk space that they need.

pub mod backup_space;
pub mod busy;
pub mod full_disks;
pub mod low_space;
pub mod pack;
pub mod pack_objects;
pub mod pack_room;
pub mod real_file_systems;
pub mod rebase;
pub mod reported_space;
pub mod restarts;
pub mod ten_packs;
