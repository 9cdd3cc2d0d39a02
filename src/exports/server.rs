//! The released paths of the shell, apart from nodes and proxies.

pub mod config {
    pub use packmaster_server::config::{
        AllowedNetworksByPort as Allow, AllowedNetworksByPort, Args, ByteSize, Config, ConfigError,
        CtlSocketConfig, CtlSocketConfig as HostSocket, DURUS_PORT, DurationValue,
        DurationValue as Span, DurusAddress, EXAMPLE, HTTP_PORT, Hook, HookAction,
        HostConfigProblem as Finding, HostConfigProblem, HostSystemFiles as Host, HostSystemFiles,
        HttpAccessRules as Http, HttpAccessRules, Limits, Listen, Listener, Log, LogFormat, Member,
        Networks, OneOrMore, Otlp, OutputFormat as Output, OutputFormat, PEER_PORT, ProxyConfig,
        RawAllow, RawConfig, RawCtl, RawHook, RawHttp, RawLimits, RawListen, RawListener,
        RawListenerLimits, RawLog, RawMember, RawProxy, RawTiming, RawTls, RawUnix, Tls,
        UnixSocketPermissions, UnixSocketPermissions as UnixSockets, addresses_in, host_and_port,
        peer_addresses, run, split_list, with_port,
    };
    pub mod redact {
        pub use packmaster_server::config::redact::redacted;
    }
    pub mod single {
        pub use packmaster_server::config::single::{
            HELP, SingleNodeArgs as Single, SingleNodeArgs, build_raw_config as raw,
            generate_config_text as write, socket_address as socket,
        };
    }
}

pub mod disk {
    pub use packmaster_server::disk::HashBehind;
    pub mod destination {
        pub use packmaster_server::disk::destination::{
            check_file_path as check_file, check_local_path as check_local,
            check_new_file_path as check_new_file, has_trailing_slash as names_directory,
        };
    }
    pub mod last {
        pub use packmaster_server::disk::last::{LastTransaction as Last, LastTransaction};
    }
    pub mod posix {
        pub use packmaster_server::disk::posix::{DirLock, PosixDisk};
    }
    pub mod private {
        pub use packmaster_server::disk::private::{
            create_dir, create_file, is_unsupported_error as is_unsupported, sync_dir,
        };
        pub use packmaster_server::system::parent;
    }
}

pub mod enrolment {
    pub use self::renewal as keeper;
    pub use packmaster_server::enrolment::{ENVIRONMENT_FILE, EnrolmentError};
    pub mod address {
        pub use packmaster_server::enrolment::address::{
            HTTP_PLUS, LOOPBACK, NODE_PORTS, PEER_PORT_OFFSET as PEER_PLUS, PROXY_PORTS,
            first_free_port as free_port, format_host_port as joined,
            listen_address_for as listening, parse_advertised_host as advertised_host,
        };
    }
    pub mod findable {
        pub use packmaster_server::enrolment::findable::{
            LocalNode as Found, LocalNode, list_nodes as all,
        };
    }
    pub mod home {
        pub use packmaster_server::enrolment::home::{
            EnrolmentDirectory, EnrolmentDirectory as Home, EnrolmentMetadata,
            EnrolmentMetadata as Note,
        };
    }
    pub mod issuer {
        pub use packmaster_server::enrolment::issuer::{
            Issuer, NewInvitation as Invited, NewInvitation, VALID_S_MAX,
            create_ca_and_first_cert as found,
        };
    }
    pub mod renewal {
        pub use packmaster_server::enrolment::renewal::renew_if_due;
    }
    pub mod ledger {
        pub use packmaster_server::enrolment::ledger::{InvitationRow, InvitationRow as Listed};
    }
    pub mod original {
        pub use packmaster_server::enrolment::original::{
            ImportedFileStamp, ImportedFileStamp as Original,
        };
    }
    pub mod redeem {
        pub use packmaster_server::enrolment::redeem::{
            has_redeemed, is_invitees_directory as belongs_to, redeem,
        };
    }
    pub mod token {
        pub use packmaster_server::enrolment::token::{
            VARIABLE, certified_role, decode, encode, read, role_name,
        };
    }
}

pub mod security {
    pub use packmaster_server::security::{
        AcceptedCallerKind, AcceptedCallerKind as Callers, AdminCertSymlinks,
        AdminCertSymlinks as Published, Args, Authority, CertFilesStamp, CertFilesStamp as Stamp,
        Credentials, DAY, HandshakeError, Identity, LoadedTlsCredentials as Keys,
        LoadedTlsCredentials, MaybeTlsStream, MaybeTlsStream as Socket, NewCertificate as Made,
        NewCertificate, PeerCertificate, PemFilePaths as Files, PemFilePaths, PortFiles, PortTls,
        Principal, Principal as Shown, ReloadableTlsCredentials as KeysInUse,
        ReloadableTlsCredentials, Role, SecurityError, Stream, TlsOption,
        TlsRecordCodec as Records, TlsRecordCodec, TransportSecurity as Guard, TransportSecurity,
        explain, owner_pem_paths as certificate_of, playground_cert_directory as published,
        revoke_removed_member as revoke_removed, run,
    };
    pub mod entry {
        pub use packmaster_server::security::entry::{
            PROTOCOL, certified_client_config as certified, invited_client_config as invited,
            placeholder_server_name as any_name, sha256,
        };
    }
}

pub mod telemetry {
    pub use packmaster_server::telemetry::{
        LogReopenTrigger, LogReopenTrigger as Reopen, Logging, TelemetryError, parse_status, start,
    };
    pub mod access {
        pub use packmaster_server::telemetry::access::{
            HttpClientPrivilege, HttpClientPrivilege as Reader, with_access_check as protect,
        };
    }
    pub mod http {
        pub use packmaster_server::telemetry::http::{ASK_AGAIN, NoStatus, router};
    }
    pub mod log {
        pub use packmaster_server::telemetry::log::{
            Excerpt, Line, LogReopenTrigger, LogReopenTrigger as Reopen, LogThrottle,
            LogThrottle as Seldom, Logging, SharedLogState as Control, SharedLogState,
            TelemetryError, start,
        };
        pub mod rooms {
            pub use packmaster_server::telemetry::log::rooms::{
                LEVELS, RaisedLevel as Raised, RaisedLevel, UnknownLogNameError as Unknown,
                UnknownLogNameError, component_names as names,
            };
        }
    }
    pub mod metrics {
        pub use packmaster_server::telemetry::metrics::{
            EventMetrics, EventMetrics as Measures, Exposition, Number, OptionalMetricValue,
            OptionalMetricValue as Reading,
        };
        pub mod process {
            pub use packmaster_server::telemetry::metrics::process::{
                add_denied_connections as denied, add_limit_metrics as limits,
            };
        }
    }
    pub mod monitor {
        pub use packmaster_server::telemetry::monitor::{
            NodeTelemetryState as Monitor, NodeTelemetryState,
        };
    }
    pub mod observer {
        pub use packmaster_server::telemetry::observer::{
            Observer, UnreportedProxyMetrics as Unreported, UnreportedProxyMetrics,
        };
    }
    pub mod otlp {
        pub use packmaster_server::telemetry::otlp::Exporter;
    }
}
