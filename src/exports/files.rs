//! The released paths of the core that are about files.

pub mod pack {
    pub use packmaster_core::pack::{
        BLOCK_BYTES, BaseBlockHashes, BaseBlockHashes as Blocks, BlockVerdict,
        BlockVerdict as Judged, BlockVerifier, BlockVerifier as Judge, BuildBaseJob as Build,
        BuildBaseJob, FinishedBase as Built, FinishedBase, HashCheckPlan, HashCheckPlan as Proof,
        Job, JobError, JobOutcome, JobRateLimiter, JobRateLimiter as Pace, JobRateLimits,
        JobRateLimits as Rates, JobStepResult, JobStepResult as Step, MarkJob as Mark, MarkJob,
        MarkResult, MarkResult as Marked, RestoreBuildParams as Past, RestoreBuildParams,
    };
    pub mod blocks {
        pub use packmaster_core::pack::blocks::{
            BLOCK_BYTES, BaseBlockHashes, BaseBlockHashes as Blocks, BlockHasher,
            BlockHasher as Lister, CheckCopyJob as Check, CheckCopyJob, CopyCheckResult as Checked,
            CopyCheckResult, HASH_LEN, HashBlocksJob, HashBlocksJob as List, ReadBlockJob as Read,
            ReadBlockJob,
        };
    }
    pub mod layout {
        pub use packmaster_core::pack::layout::{
            BaseLayout, BaseLayout as Laid, ObjectLocations, ObjectLocations as Objects,
        };
    }
}

pub mod replica {
    pub use packmaster_core::replica::{
        FileOffer, FileOffer as Offered, GenerationDescriptor, GenerationDescriptor as KnownBase,
        Options, Origin, Provenance, Replica, ReplicaError, ReplicaFile as Held, ReplicaFile,
        Report, SharedSource as Shared, SharedSource, Source, SourceError, TAIL_BYTES,
        UpdateMethod, UpdateMethod as Way, base_of, file_at, first_state, locked, note_name,
        partial_file_name as part_name, seal_of,
    };
}

pub mod shelf {
    pub use self::reconstruct as restore;
    pub use packmaster_core::shelf::{
        Adopted, BuiltTx, CHAIN_RECORD_LEN, ChainSoFar, DamageReportingError,
        DamageReportingError as Doubtful, FileChainVerifier, FileChainVerifier as Verify, INDEX,
        INDEX_BYTES_MIN, IncrementalSha1 as Hashing, IncrementalSha1, IndexWriter,
        IndexWriter as Indexing, MAP_HEAD, Moment, NewlySavedIndex, NewlySavedIndex as Written,
        OffsetMap, OffsetMapLayout as MapShape, OffsetMapLayout, OidMap, OpenedShelf as Opened,
        OpenedShelf, PREAMBLE, PREFIX, ParsedTx, RECORD_CACHE_BYTES, Reader, Repaired,
        SEAL_RECORD_LEN, SavedIndexExtent as SavedIndex, SavedIndexExtent, Scan, ScanItem as Found,
        ScanItem, ScanResult as End, ScanResult, ScanResumePoint as Reached, ScanResumePoint,
        ScanStepResult as Progress, ScanStepResult, SealInfo, Shelf, ShelfError,
        SlotValueGenerator, SlotValueGenerator as Stitch, TornTail as Torn, TornTail,
        TransactionKind as Kind, TransactionKind, TransactionSpan as Span, TransactionSpan,
        TxBuilder as Building, TxBuilder, TxMeta, TxRecordLocation as RecordAt, TxRecordLocation,
        UncachedReadRequest as Prefetch, UncachedReadRequest, UncachedReadResult as Prefetched,
        UncachedReadResult, adopt, announced_len, build, check_chain, check_record, end_tip,
        find_flipped_bit, find_flipped_bit as turned_bit, parse, parse_chain_record, rechain, refs,
        repair, repair_keeping_torn_tail as repair_uncut, split_transactions, trailing_zeros,
        verify,
    };
    pub mod reconstruct {
        pub use packmaster_core::shelf::damage::reconstruct::{
            COMPARED_BYTES_MAX, DIFFERING_BYTES_MAX, DamagedFileMerge, DamagedFileMerge as Merge,
            Differences, FilePatches, FilePatches as Restored, MergeOutcome,
            MergeOutcome as Merged, Patches, RESTORED, ReconstructJob, ReconstructJob as Work,
            ReconstructOutcome as Done, ReconstructOutcome, ReconstructTarget as Damaged,
            ReconstructTarget, save_merge_of_copies as from_copies,
        };
    }
    pub mod testing {
        pub use packmaster_core::shelf::testing::{
            Objects, append, commit, get, plain_file, plain_transaction, put, record,
        };
    }
}

pub mod storage {
    pub use self::block_repair as mend;
    pub use self::file_check as names;
    pub use self::set_aside as kept;
    pub use packmaster_core::storage::{BlockSums, CHECK_BLOCK, Disk, DiskError, DiskFile};
    pub mod block_repair {
        pub use packmaster_core::storage::block_repair::{
            BlockPatch, BlockPatch as Mend, RepairOutcome as Mended, RepairOutcome,
            read_unchecked as as_it_is, read_unchecked,
        };
    }
    pub mod checked {
        pub use packmaster_core::storage::checked::{
            CheckedDisk, IMPORTED, is_data_file_name as is_data,
        };
    }
    pub mod disk_space {
        pub use packmaster_core::storage::disk_space::{
            START_BYTES, create_or_clear_record as begin, free_bytes_needed_to_start as needed,
            note_if_full as missed,
        };
    }
    pub mod file_check {
        pub use packmaster_core::storage::file_check::{
            AGAIN, ConstantFile, ConstantFile as Kept, ExpectedFiles as Expected, ExpectedFiles,
            FileCheckFindings, FileCheckFindings as Looked, PIECE, copy_and_verify as copy,
            remove_unfinished_copies as clear, restore_missing_files as look,
        };
    }
    pub mod set_aside {
        pub use packmaster_core::storage::set_aside::{
            SetAsideFile as Kept, SetAsideFile, SetAsidePiece as Piece, SetAsidePiece, read,
        };
    }
    pub mod layer {
        pub use packmaster_core::storage::layer::{
            DirectoryOperation as Call, DirectoryOperation, DiskLayer, FileLayer,
        };
    }
    pub mod loss {
        pub use packmaster_core::storage::loss::{LossBound, read, write, write_with};
    }
    pub mod mem {
        pub use packmaster_core::storage::mem::MemDisk;
    }
    pub mod promise {
        pub use packmaster_core::storage::promise::{
            NAME, PromiseError, read, read_without_syncing as look, rewrite_if_lost as keep, write,
        };
    }
    pub mod synced {
        pub use packmaster_core::storage::synced::{
            SYNCED, SyncedPosition as Note, SyncedPosition, begin, clear_clean_exit as not_clean,
            lower_offset_to as lower, read, record_clean_exit as end, recorded_offset as noted,
            reset_to_zero as forget, write,
        };
    }
    pub mod table_file {
        pub use packmaster_core::storage::table_file::{
            BadBlocks, DataFileIdentity, DataFileIdentity as Identity, is_table, sums,
            table_name_for as name_of,
        };
    }
    pub mod task {
        pub use packmaster_core::storage::task::{
            AMNESIAC, CONFIRMED, CURRENT, DiskTask, DiskTaskExecutor,
            DiskTaskExecutor as Performer, DiskTaskResult, DiskTaskResult as TaskDone, FIRST,
            RECOVERING, REJOINING, generation_of, perform, upload_name,
        };
    }
    pub mod view {
        pub use packmaster_core::storage::view::{
            DiskWithExtraFile, DiskWithExtraFile as WithFile, FilePrefix as Beginning, FilePrefix,
            ReadOnlyFileAdapter as ReadOnly, ReadOnlyFileAdapter, ReadableFile,
            ReadableFile as View,
        };
    }
    pub mod whole {
        pub use packmaster_core::storage::whole::{
            retry_if_removed as while_removed, write, write_without_dir_sync as write_unnamed,
        };
    }
}
