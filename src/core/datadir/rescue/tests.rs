use std::sync::Mutex;

use slog::o;

use super::*;
use crate::shelf::testing::commit;
use crate::storage::layer::{DirectoryOperation, DiskLayer};
use crate::storage::mem::MemDisk;
use crate::types::Oid;

/// Ends the process, so to speak, after a number of changes.
struct KilledDisk {
    disk: MemDisk,
    left: Mutex<usize>,
}

impl DiskLayer for KilledDisk {
    fn disk(&self) -> &dyn Disk {
        &self.disk
    }

    fn before(&self, call: DirectoryOperation<'_>) -> Result<(), DiskError> {
        if call != DirectoryOperation::Read {
            let mut left = self.left.lock().unwrap();
            *left = left.checked_sub(1).ok_or_else(|| DiskError::Io {
                verb: "change".into(),
                name: "a killed process".into(),
                source: std::io::Error::other("killed"),
            })?;
        }
        Ok(())
    }
}

const FILE: &str = "g00000001.durus";
/// Of a later generation, which could not be opened.
const LATER: &str = "g00000002-01234567.durus";
const ID: [u8; 16] = [7; 16];

fn first_of_three() -> RescueNodeConfig {
    let member = |id| pb::Member {
        id,
        name: format!("n{id}"),
        role: "voter".into(),
        may_be_master: true,
        ..Default::default()
    };
    RescueNodeConfig {
        cluster: "shop".into(),
        node: NodeId(1),
        members: [1, 2, 3].map(member).into(),
        wall_us: 1,
    }
}

/// The directory of a stopped node, in which a rescue is decided.
fn decided_disk(me: &RescueNodeConfig) -> MemDisk {
    let disk = MemDisk::new();
    let mut shelf = Shelf::create(&disk, FILE).unwrap();
    commit(&mut shelf, &[(0, b"root", &[])]);
    disk.create(LATER).unwrap();
    disk.set_link(CURRENT, LATER).unwrap();
    let known = DiskIdentity { disk_uuid: [1; 16], born: false, mended: false };
    identity::mark_first_start_complete(&disk, &me.cluster, me.node, known).unwrap();
    promise::write(&disk, Epoch(4)).unwrap();
    let state = State::first(me.members.iter().cloned()).unwrap();
    let position =
        Position { generation: shelf.generation(), base_hash: shelf.base_hash(), tip: shelf.tip() };
    let generation = GenerationRecord {
        number: shelf.generation(),
        base_hash: shelf.base_hash(),
        pack_seq: Seq(0),
        cut_seq: Seq(0),
        cut_chain: shelf.seal().previous_chain,
        since_wall_us: 0,
        block_root: None,
    };
    let rescue = Rescue { id: vec![1; 16].into(), epoch: 4, oid_limit: 900, ..Rescue::default() };
    let state = state.rescued(me.node, &rescue, &position, generation, (70, 1)).unwrap();
    write_raft_log(&(Arc::new(disk.clone()) as Arc<dyn Disk>), &state, 30, 70).unwrap();
    let rescue = Rescue {
        id: ID.to_vec().into(),
        epoch: 1000,
        oid_limit: 500,
        last_node: 103,
        file: FILE.into(),
        ..Rescue::default()
    };
    write_decision(&disk, &rescue).unwrap();
    disk
}

#[test]
fn a_killed_start_continues_wherever_it_was() {
    let me = first_of_three();
    let log = Logger::root(slog::Discard, o!());
    let carry = |disk: &MemDisk, changes| {
        let disk: Arc<dyn Disk> =
            Arc::new(KilledDisk { disk: disk.clone(), left: Mutex::new(changes) });
        carry_out(&disk, &me, &log)
    };
    let mut kills = 0;
    loop {
        let disk = decided_disk(&me);
        let is_done = carry(&disk, kills).is_ok();
        if !is_done {
            carry(&disk, usize::MAX).unwrap();
        }
        assert!(read_decision(&disk).unwrap().is_none());
        let (state, term, index) = last_state(&disk, "").unwrap().expect("a Raft log");
        assert_eq!(
            (term, index),
            (30 + RAFT_TERM_AND_INDEX_MARGIN, 70 + RAFT_TERM_AND_INDEX_MARGIN),
            "after {kills} changes"
        );
        assert_eq!(state.rescues(), [[1; 16], ID]);
        assert_eq!(state.rollback_epoch(), Some(Epoch(1000)));
        assert_eq!((state.epoch(), state.oid_limit()), (Epoch(1000), Oid(900)));
        assert_eq!((state.voters(), state.raft_voters()), (vec![me.node], vec![me.node]));
        assert_eq!((state.members().count(), state.last_node()), (3, NodeId(103)));
        let disks: Vec<_> = state.members().map(|member| member.disk_uuid).collect();
        assert!(disks.contains(&Some(ID)) && disks.iter().all(|disk| *disk != Some([1; 16])));
        assert_eq!(promise::read_without_syncing(&disk).unwrap(), Some(Epoch(1000)));
        assert!(!Shelf::open(&disk, FILE).unwrap().shelf.is_blank());
        let known = identity::rewrite_or_create(&disk, &me.cluster, me.node, || Ok([9; 16]));
        assert_eq!(known.unwrap(), DiskIdentity { disk_uuid: ID, born: true, mended: false });
        let names = disk.list().unwrap();
        assert!(
            names.contains(&"g00000001.durus".to_owned()) && !names.contains(&LATER.to_owned())
        );
        for name in ["raft-a.log", "promise", "identity.toml", LATER] {
            assert!(
                names.iter().any(|it| it.starts_with("orphans/rescue-") && it.ends_with(name)),
                "{names:?}"
            );
        }
        if is_done {
            break;
        }
        kills += 1;
    }
    assert!(kills > 20, "{kills} changes");
}

#[test]
fn another_nodes_directory_and_a_damaged_decision_are_refused() {
    let mut me = first_of_three();
    let log = Logger::root(slog::Discard, o!());
    let disk = decided_disk(&me);
    let any: Arc<dyn Disk> = Arc::new(disk.clone());
    me.node = NodeId(2);
    let error = carry_out(&any, &me, &log).unwrap_err().to_string();
    assert!(error.contains("belongs to node 1"), "{error}");
    disk.open(NAME).unwrap().write_at(3, b"?").unwrap();
    let error = carry_out(&any, &me, &log).unwrap_err().to_string();
    assert!(error.contains("repeat `packmaster ctl rescue apply`"), "{error}");
}

#[test]
fn a_log_of_a_newer_version_is_refused() {
    let entry = |level| {
        let data = pb::Command { level, ..Default::default() }.encode_to_vec().into();
        [pb::RaftEntry { data, ..Default::default() }]
    };
    let level = COMMAND_LEVEL + 1;
    assert_eq!(refuse_newer_log_format(None, &entry(COMMAND_LEVEL)), Ok(()));
    assert_eq!(refuse_newer_log_format(None, &entry(level)), Err(StateError::Level(level)));
    let state = pb::ControlState { format: 1, command_level: level, ..Default::default() };
    let snapshot = pb::RaftSnapshot { data: state.encode_to_vec().into(), ..Default::default() };
    assert_eq!(refuse_newer_log_format(Some(&snapshot), &[]), Err(StateError::Level(level)));
}

#[test]
fn the_note_of_what_is_synced_stays_only_for_the_current_file_and_up_to_its_end() {
    let me = first_of_three();
    for (current, more) in [(FILE, 0), (FILE, 500), (LATER, 0)] {
        let disk = decided_disk(&me);
        disk.set_link(CURRENT, current).unwrap();
        let shelf = Shelf::open(&disk, FILE).unwrap().shelf;
        let (generation, end) = (shelf.generation(), shelf.tip().offset);
        synced::begin(&disk, generation, end + more).unwrap();
        let any: Arc<dyn Disk> = Arc::new(disk.clone());
        carry_out(&any, &me, &Logger::root(slog::Discard, o!())).unwrap();
        let noted = synced::recorded_offset(&disk, generation).unwrap();
        assert_eq!(noted, if current == FILE { end } else { 0 });
    }
}
