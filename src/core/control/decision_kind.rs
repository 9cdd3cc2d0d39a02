//! The kinds of entries in the history. The replicated state and the JSON store a kind by its name, in `what`.

/// Defines the enum and both directions of its names from one list.
macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// What a decision in the history is about.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        #[non_exhaustive]
        #[allow(missing_docs)]
        pub enum DecisionKind {
            $($(#[$doc])* $kind,)*
            /// A kind that only a newer version knows.
            #[default]
            Unknown,
        }

        impl DecisionKind {
            /// The kind that is stored as `what`.
            pub fn of(what: &str) -> DecisionKind {
                match what {
                    $($name => DecisionKind::$kind,)*
                    _ => DecisionKind::Unknown,
                }
            }

            /// The stored name. Scripts depend on it, so it never changes.
            pub fn name(self) -> &'static str {
                match self {
                    $(DecisionKind::$kind => $name,)*
                    DecisionKind::Unknown => "unknown",
                }
            }
        }
    };
}

kinds! {
    /// A node has started for the first time, and its disk is bound to it.
    MemberUp = "member up",
    /// A node with another disk than the bound one was refused.
    MemberRefused = "member refused",
    MemberAdded = "member added",
    /// The removal of a member has begun.
    MemberLeaves = "member leaves",
    /// A step of adding or removing a member is done.
    MemberStep = "member",
    /// A member's role, priority or address has changed.
    MemberSet = "member set",
    DiskReplaced = "disk replaced",
    /// A node that has lost its Raft log gets the state again.
    Rejoin = "rejoin",
    /// A node that has lost its promise makes a new one.
    PromiseRestored = "promise restored",
    /// An election has begun.
    Fence = "fence",
    /// A master was chosen.
    Elect = "elect",
    /// The new master serves clients.
    Opened = "opened",
    /// A new generation is current.
    Generation = "generation",
    PackStart = "pack start",
    PackSeal = "pack seal",
    /// The nodes agree on the hash of the new base.
    PackBase = "pack base",
    PackBaseOutvoted = "pack base outvoted",
    PackCancel = "pack cancel",
    /// An election has cancelled the pack, which then starts again.
    PackInterrupted = "pack cancelled by election",
    RestoreStart = "restore start",
    /// A restore has taken effect: the database has the earlier state again.
    Restore = "restore",
    RestoreCancelled = "restore cancelled",
    /// `ctl undo` has taken transactions back. It is stored as a `Hook` (`listings::history::UNDO_NOTE`).
    Undo = "undo",
    /// Another node writes the archive.
    Archiver = "archiver",
    Setting = "setting",
    Pause = "pause",
    Resume = "resume",
    Drain = "drain",
    DrainUndone = "drain undone",
    PromoteScheduled = "promote scheduled",
    PromoteCancelled = "promote cancelled",
    Hook = "hook",
    HookFailed = "hook failed",
    TransactionsLost = "transactions lost",
    LossAccepted = "loss accepted",
    Rescue = "rescue",
}

impl DecisionKind {
    /// Whether this is a step of a pack, or its cancellation. The end of a successful pack is `Generation`.
    pub(crate) fn is_of_pack(self) -> bool {
        use DecisionKind::*;
        matches!(
            self,
            PackStart | PackSeal | PackBase | PackBaseOutvoted | PackCancel | PackInterrupted
        )
    }
}
