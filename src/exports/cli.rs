//! The released paths of the commands.

pub mod ctl {
    pub use packmaster_cli::ctl::{
        Args, Failure, GROUPS, InviteArgs, OutputFormat as Output, OutputFormat, StatusArgs,
        rewrite_pause_node_flag as member_as_argument, run,
    };
    pub mod client {
        pub use packmaster_cli::ctl::client::{Client, Failure};
    }
    pub mod rescue {}
}

pub mod tools {
    pub mod archive {
        pub use packmaster_cli::tools::archive::{Args, Verb, run};
    }
    pub mod bench {
        pub use packmaster_cli::tools::bench::{Args, run};
    }
    pub mod drill {
        pub use packmaster_cli::tools::drill::{Args, run};
    }
    pub mod manual {
        pub use packmaster_cli::tools::manual::{
            CompletionsArgs, ManArgs, fitted_in_groups, print_completions as completions,
            with_wrapped_help as fitted, write_man_pages as man,
        };
    }
    pub mod playground {
        pub use packmaster_cli::tools::playground::{Args, run};
    }
    pub mod replay {
        pub use packmaster_cli::tools::replay::{Args, replay_and_write_trace as trace, run};
    }
    pub mod replicate {
        pub use packmaster_cli::tools::replicate::{Args, run};
        pub mod serve {
            pub use packmaster_cli::tools::replicate::serve::{Args, run};
        }
    }
    pub mod setup {
        pub mod join {
            pub use packmaster_cli::tools::setup::join::{Args, run};
        }
        pub mod leave {
            pub use packmaster_cli::tools::setup::leave::{Args, run};
        }
        pub mod serve {
            pub use packmaster_cli::tools::setup::serve::{Args, run};
        }
        pub mod service {
            pub use packmaster_cli::tools::setup::service::{Args, run};
        }
    }
    pub mod shelf {
        pub use packmaster_cli::tools::shelf::{
            Args, FileDiagnosis as Examined, FileDiagnosis, OutputFormat as Output, OutputFormat,
            SuggestedRemedy as Next, SuggestedRemedy, run, verify_named_file as examine,
        };
        pub mod export {
            pub use packmaster_cli::tools::shelf::export::{
                Args, export, run_build_job as run, write,
            };
        }
        pub mod import {
            pub use packmaster_cli::tools::shelf::import::{
                Args, import, import_into_plain_file as write,
            };
        }
    }
}
