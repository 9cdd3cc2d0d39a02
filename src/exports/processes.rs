//! The released paths of a node and a proxy.

pub mod node {
    pub use packmaster_server::node::{Args, run};
    pub mod activation {
        pub use packmaster_server::net::activation::{
            ActivationError, SystemdListener as Passed, SystemdListener,
            take_systemd_listeners as passed,
        };
    }
    pub mod admin_gateway {
        pub use packmaster_server::node::admin::admin_gateway::AdminGateway;
    }
    pub mod bind {
        pub use packmaster_server::net::bind::{
            AcceptedStream as Accepted, AcceptedStream, BindError, BoundDurusListener as Bound,
            BoundDurusListener, ClientSocket, ClientSocket as Stream,
            adopt_inherited_listener as inherited, adopt_systemd_listener as passed,
            bind_durus as durus, bind_tcp as tcp, check_local,
        };
    }
    pub mod book {
        pub use packmaster_server::node::peers::address_book::{
            AddressBook, AddressBook as Book, has_this_node_moved as has_moved,
            member_to_protobuf as message,
        };
    }
    pub mod client_names {
        pub use packmaster_server::node::clients::client_names::{
            ClientNameGuard, ClientNameGuard as Named, ClientNames,
        };
    }
    pub mod clients {
        pub use packmaster_server::node::clients::connections::{
            ClientConnectionTable, ClientConnectionTable as Clients, CloseCause,
            CloseCause as Closing, ReplyBatcher as Replies, ReplyBatcher,
            SharedClientState as DurusPort, SharedClientState,
        };
    }
    pub mod core {
        pub use packmaster_core::node::{
            Action, Core, FETCH_BYTES_MAX, FIRST, FOLLOW_BYTES, Input, PollTiming as Poll,
            PollTiming, REMOVED, Setup, StartError, Timing, file_name, lane, partial_name, start,
            start_with, take_file_if_untouched as untouched_file,
        };
        pub mod io {
            pub use packmaster_core::node::io::{
                Action, Input, LANES, LOADED_WINDOW_BYTES, LOADS_MAX, PollTiming as Poll,
                PollTiming, SMALL_COMMIT_BYTES_MAX, is_caused_by_clients as is_for_clients, lane,
            };
        }
    }
    pub mod frame {
        pub use packmaster_server::net::frame::{
            ADMIN_BYTES_MAX, FrameError, FrameParseOutcome, FrameParseOutcome as Taken,
            FrameReader, HELLO_BYTES_MAX, bytes_max, check_no_partial_frame as ended, decode,
            encode, take,
        };
    }
    pub mod hello {
        pub use packmaster_server::node::peers::hello::{
            HelloError, OwnIdentity as Me, OwnIdentity, PeerKind, PeerKind as Visitor,
        };
    }
    pub mod identity {
        pub use packmaster_server::node::datadir::identity::{
            DiskIdentity, DiskIdentity as Known, IdentityError, NAME,
            is_first_start_complete as is_born, kept, mark_first_start_complete as mark_born,
            new_boot_id as new_boot, new_uuid, read_cluster_and_node as look,
            rewrite_or_create as read_or_make,
        };
    }
    pub mod init {
        pub use packmaster_server::node::init::{Verb, import_database_file as import_now, run};
    }
    pub mod limits {
        pub use packmaster_server::node::clients::limits::{
            CLIENTS_MAX, COMMAND_MAX, ClientConnectionQuota, ClientConnectionQuota as Quota,
            LimitHitCounters, LimitHitCounters as Limits, LogThrottle, LogThrottle as Seldom,
            PEER_QUEUE_BYTES_MAX, SESSION_BYTES_MAX, raise_fd_limit as provide_files,
        };
    }
    pub mod links {
        pub use packmaster_server::node::peers::links::{
            InboundPeerNotifier as Bells, InboundPeerNotifier, Links, SharedLinkContext,
            SharedLinkContext as Wiring,
        };
    }
    pub mod listener {
        pub use packmaster_server::node::peers::listener::{
            ACCEPT_PAUSE, LatestConnections as Current, LatestConnections,
            PeerPortContext as PeerPort, PeerPortContext, RefusalLogThrottles,
            RefusalLogThrottles as Refusals, run_accept_loop as accept,
        };
    }
    pub mod prepare {
        pub use packmaster_server::node::datadir::prepare::{
            FIRST, PrepareError, PreparedDataDirectory as Prepared, PreparedDataDirectory,
            check_import, create_private_dir as make_private, import, lock, prepare,
            prepare_locked, write_founders,
        };
    }
    pub mod proxy_link {
        pub use packmaster_server::node::clients::proxy_link::{Outbox, ProxyLinks};
    }
    pub mod reactor {
        pub use packmaster_server::runtime::reactor::{
            AttachedSourceGuard as Attached, AttachedSourceGuard, InputSender, Reactor, ReadStatus,
            SocketInputSource, SocketInputSource as Source, SourceId, read,
        };
    }
    pub mod rescue {
        pub use packmaster_core::datadir::rescue::{
            RescueError, RescueNodeConfig, RescueNodeConfig as Rescued,
            aside_name_prefix as prefix, carry_out, check_identity, known_state, last_state,
            move_metadata_files_aside as put_memory_aside, read_decision as decided,
            write_decision as decide,
        };
    }
    pub mod run_loop {
        pub use packmaster_server::runtime::run_loop::{
            ActionSink, ActionSink as Outlet, Clock, Machine, run,
        };
    }
    pub mod server {
        pub use packmaster_server::node::server::{
            CoreInputChannel, CoreInputChannel as Inlet, NodeExitOutcome as Exit, NodeExitOutcome,
            NodeResources, NodeResources as Parts, Pages, RaftStore, ServeError,
            reopen_log_on_sighup as mind_signals, runtime, serve, stop_on_signals,
            stop_on_stdin_eof as stop_with_stdin,
        };
    }
    pub mod sockets {
        pub use packmaster_server::net::sockets::{
            ShutdownReceiver, ShutdownReceiver as StopSeen, ShutdownSender, ShutdownSender as Stop,
            set_client_tcp_options as tune_client, tune,
        };
    }
    pub mod systemd {
        pub use packmaster_server::runtime::systemd::{
            CANNOT_JOIN, StatusKind, Watchdog, report_ready_waiting as waiting,
            report_stopping as stopping, set_status_text as status,
        };
    }
    pub mod threads {
        pub use packmaster_server::runtime::threads::{
            JobThreads, JobThreads as Jobs, RaftStore, RaftWork, Worker,
            start_checksum_saver as tables, start_disk_worker as disk, start_raft_log as raft,
        };
    }
    pub mod versions {
        pub use packmaster_core::versions::{
            DIRECTORY_FORMAT, NoSharedProtocol, OLDEST_DIRECTORY_FORMAT, PROGRAM_VERSION,
            PROTOCOLS, ProtocolVersionRange, ProtocolVersionRange as Protocols, formats, hello,
            negotiate,
        };
    }
}

pub mod proxy {
    pub use packmaster_server::proxy::{Args, LocalProxyStatus, join, local_proxies, run, set_up};
    pub mod core {
        pub use packmaster_core::proxy::{
            CacheStatus, FullStatus, HandoverError, LOADED_WINDOW_BYTES, LOADS_MAX, NodeStatus,
            Proxy, SAVED_FORMAT, Setup, Status, SyncStatus,
        };
    }
}
