//! `packmaster serve`: one node in place of `durus -s`.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result, bail, ensure};
use packmaster_core::control::ARCHIVE_URL;
use packmaster_core::datadir::rescue::known_state;
use packmaster_core::parse;
use packmaster_core::storage::task::CURRENT;
use packmaster_server::config::single::{self, SingleNodeArgs};
use packmaster_server::config::{Config, DURUS_PORT, RawConfig, RawUnix};
use packmaster_server::disk::durable;
use packmaster_server::disk::posix::PosixDisk;
use packmaster_server::enrolment::database_mark::{DatabaseMark, has_data};
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::{DirectoryKind, End};
use packmaster_server::enrolment::options::{ClientOptions, GivenOptions};
use packmaster_server::enrolment::original::{self, ImportedFileStamp};
use packmaster_server::enrolment::{address, issuer};
use packmaster_server::net::bind::resolve_client_port;
use packmaster_server::node::admin::archiver::TAKEOVER_MARKER_FILE;
use packmaster_server::node::datadir::early_import::EarlyImport;
use packmaster_server::node::datadir::prepare::check_import;
use packmaster_server::node::init::import_database_file;
use packmaster_server::outln;
use packmaster_server::report::ReportOption;
use packmaster_server::runtime::systemd::own_unit_name;
use packmaster_server::security::Role;

use super::addresses::AddressOptions;
use super::remembered::Options;
use super::restore::{ServeRestoreArgs, UnfinishedRestore, refuse_if_unfinished};
use super::saved_config::{self, choose_peer_and_http_ports};
use super::{
    check_addresses, check_service_conflicts, claim_to_start, create_and_lock_directory,
    directories_to_be_created, imported, ports, quoted_path, refuse_unusable_directory,
    remove_unused_new_dirs, run_and_report, service, stop, write_node_config,
};
use crate::tools::shelf::{past, serve, verify};
use crate::tools::split_dir_and_name;

#[derive(Debug, clap::Args)]
#[command(
    infer_long_args = true,
    mut_arg("file", |file| file.required(false).required_unless_present_any(["stop", "restore"])),
    mut_arg("peer", |peer| peer.help("Address for other nodes, proxies and `packmaster ctl` [default: 127.0.0.1, port \
        + 1000]")),
    // `durus -s` takes abbreviated options, and these would have become ambiguous.
    mut_arg("address", |address| address.alias("ad")),
    mut_arg("owner", |owner| owner.alias("o")),
    after_help = "\
The first start imports the file into a directory next to it. The file gets another name, and its path becomes a \
dead link; `packmaster leave` writes a current one. The same command starts the node again, and Ctrl-C stops it. \
The options are saved in packmaster.toml in that directory. Leaving one out, or repeating its value, changes nothing \
there.
If the file does not exist, the database starts empty. No database is created if a marker file or a member of a \
cluster shows that a node has been here.
Without --port, a new database avoids the ports of the directories beside it and of services, and keeps its port.
In a terminal, only warnings and errors of the log are shown; `packmaster ctl log` has the rest. Elsewhere the whole \
log goes to standard error.
Examples: packmaster serve --file site.durus --port 2972
          packmaster serve --file site.durus --service
          packmaster serve --restore s3://bucket/site --at-time 2h"
)]
pub struct Args {
    #[command(flatten)]
    single: SingleNodeArgs,
    /// The name or address at which other hosts reach this one [default: chosen at the first `packmaster invite`]
    #[arg(long, value_name = "HOST", value_parser = address::parse_advertised_host,
        conflicts_with_all = ["readonly", "stop"])]
    advertise: Option<String>,
    /// Install and start a systemd service, and return when the node is in sync
    #[arg(long, conflicts_with_all = ["readonly", "stop"])]
    service: bool,
    /// Pack when this much was committed since the last pack; it becomes the setting pack.bytes
    #[arg(long, value_name = "BYTES", value_parser = parse::byte_size)]
    gcbytes: Option<u64>,
    /// Has no effect: an incomplete last transaction is always left out
    #[arg(long)]
    repair: bool,
    /// Serve the file as it is, without a node, and refuse commits
    #[arg(long, conflicts_with_all = ["address", "stop"])]
    readonly: bool,
    /// Stop the node of this file or directory, or the one at this port or address; after 30 s it is killed
    #[arg(long)]
    stop: bool,
    /// Only durus.file_storage.FileStorage is served
    #[arg(long, value_name = "CLASS")]
    storage_class: Option<String>,
    #[command(flatten)]
    restore: ServeRestoreArgs,
    #[command(flatten)]
    report: ReportOption,
    #[arg(skip)]
    has_data_option: bool,
    #[arg(skip)]
    has_port_option: bool,
}

pub fn run(mut args: Args) -> ExitCode {
    args.single.file = args.single.file.or_else(|| args.restore.default_restore_file());
    args.has_data_option = args.single.data.is_some();
    args.has_port_option = args.single.port.is_some() || !args.single.address.is_empty();
    let file = args.single.file.clone().filter(|_| !args.stop);
    if let Some(file) = file.as_ref().filter(|_| !args.has_data_option) {
        args.single.data = Some(usual_directory(file));
        if let Some(packaged) = service_directory(&args.single, file).filter(|_| args.service) {
            args.single.data = Some(packaged);
        }
    }
    run_and_report("serve", args.report, args.service || args.stop, || match &file {
        Some(file) if args.readonly => serve_read_only(&args.single, file).map(|()| false),
        Some(file) => set_up_and_start_node(args, file),
        None => stop::stop_running_node(&args.single),
    })
}

/// A new directory lies beside the file itself, and not beside a link to it, which a deployment may delete.
pub(super) fn usual_directory(file: &Path) -> PathBuf {
    let named = file.with_extension("packmaster");
    if named.symlink_metadata().is_ok() {
        named
    } else {
        original::resolve(file).with_extension("packmaster")
    }
}

/// The data directory for a service of the packaged program, unless this file has a directory beside it.
fn service_directory(single: &SingleNodeArgs, file: &Path) -> Option<PathBuf> {
    let is_of_file = |home: &EnrolmentDirectory| {
        let original = home.metadata().ok().and_then(|note| note.original);
        original
            .is_some_and(|original| original::resolve(&original.path) == original::resolve(file))
    };
    let raw = single::build_raw_config(single).ok().filter(|raw| !raw.data.exists())?;
    let name = own_unit_name(&raw.cluster, &raw.node);
    let packaged = service::packaged_directory(Role::Node, &name, is_of_file)?;
    let unmounted = service::unmounted_directory(&name).filter(|_| !has_data(&packaged));
    Some(unmounted.map_or(packaged, |home| home.path().to_owned()))
}

fn given_options(args: &Args) -> Result<GivenOptions> {
    let RawConfig { listen, log, limits, .. } = single::build_raw_config(&args.single)?;
    let SingleNodeArgs { host, port, address, peer, http, .. } = &args.single;
    let RawUnix { owner, group, umask } = listen.unix.unwrap_or_default();
    let addresses = address.iter().map(|given| single::socket_address(given));
    let addresses = addresses.collect::<Result<_, _>>()?;
    Ok(GivenOptions {
        clients: ClientOptions { host: host.clone(), port: *port, addresses }.if_any(),
        advertise: args.advertise.clone(),
        peer: peer.clone(),
        http: http.clone(),
        owner,
        group,
        umask,
        log_file: log.file,
        log_level: log.level,
        allow_quit: limits.allow_quit,
        gcbytes: args.gcbytes,
    })
}

fn set_up_and_start_node(mut args: Args, file: &Path) -> Result<bool> {
    let given = given_options(&args)?;
    AddressOptions::of(&given).validate()?;
    if args.service {
        service::check_systemd_is_usable()?;
    }
    let is_served = |class: &str| class.ends_with("FileStorage") || class.ends_with("ShelfStorage");
    if let Some(class) = args.storage_class.as_deref().filter(|class| !is_served(class)) {
        bail!(
            "{class} is not served. Convert the storage first: packmaster shelf import {} NEW.durus",
            quoted_path(file)
        );
    }
    let home = EnrolmentDirectory::new(&single::build_raw_config(&args.single)?.data)?;
    if args.service && !args.has_data_option {
        service::refuse_temporary_place(&home)?;
    }
    imported::refuse_node_data_file(file, &home, args.has_data_option)?;
    ensure!(!file.is_dir(), "{} is a directory: name a Durus file", file.display());
    if home.configuration().exists() || has_data(home.path()) {
        args.restore.refuse_for_existing_node(home.path(), file)?;
    }
    let real_file = &original::resolve(file);
    check_file_and_log_paths(&config_of_options(&args)?.check()?, real_file, &home)?;
    refuse_unusable_directory(&home)?;
    let saved = home.configuration().exists().then(|| home.read_node()).transpose()?;
    let creates = !has_data(home.path()) && saved.as_ref().is_none_or(|raw| raw.join.is_none());
    if creates {
        check_may_create_database(&args, file, &home)?;
    } else if saved.is_none() {
        imported::refuse_copy_without_configuration(&home)?;
    }
    let options = Options::for_directory(&home, given)?;
    if !args.has_port_option && creates && saved.is_none() {
        args.single.port = port_without_option(&home)?;
    }
    let is_restore = args.restore.archive_location().is_some();
    if is_restore {
        try_addresses(&args, &options, &home)?;
    }
    let created = directories_to_be_created(&home);
    let mut early = None;
    // A node that still has the certificate of a member can check the others itself.
    if creates && (saved.is_none() || home.metadata()?.is_private) {
        let chosen = match saved {
            Some(_) => saved_config::apply(&home, &options.new, &options.latest, false)?,
            None => with_chosen_ports(&args, &options)?,
        };
        let config = (!is_restore).then_some(config_of_options(&args)?.check()?);
        early = listen_and_copy(&chosen.member[0].peer, &home, config, &created)?;
    }
    let unfinished = is_restore.then(|| UnfinishedRestore::begin(real_file, &home)).transpose()?;
    let settings = args.restore.restore_into_file(real_file)?;
    let imports =
        match write_config_and_certs(&args, &options, real_file, &home, &settings, early.is_some())
        {
            Ok(imports) => imports,
            Err(error) => return Err(take_back(early, &created, error)),
        };
    drop(unfinished);
    if early.is_some() || (imports && args.service) {
        import_database_file(&home.read_node()?.check()?, early)?;
    }
    if !args.service {
        return Err(home.exec("node", &[]).into());
    }
    service::install_start_and_wait(&home)
}

/// Listens for former members. Meanwhile copies the file of `config`, if the directory is among those to be `created`.
fn listen_and_copy(
    peer: &str,
    home: &EnrolmentDirectory,
    config: Option<Config>,
    created: &[PathBuf],
) -> Result<Option<EarlyImport>> {
    std::thread::scope(|scope| {
        let listening = scope.spawn(|| imported::listen_for_old_members(peer, home));
        let early =
            config.filter(|_| !created.is_empty()).and_then(|config| EarlyImport::begin(&config));
        match listening.join().expect("the listener does not panic") {
            Ok(()) => Ok(early),
            Err(error) => Err(take_back(early, created, error)),
        }
    })
}

/// Removes what a command has made before it has failed with `error`.
fn take_back(
    early: Option<EarlyImport>,
    created: &[PathBuf],
    error: anyhow::Error,
) -> anyhow::Error {
    early.into_iter().for_each(EarlyImport::discard);
    remove_unused_new_dirs(created);
    error
}

fn config_of_options(args: &Args) -> Result<RawConfig> {
    let mut given = single::build_raw_config(&args.single)?;
    given.cluster = given.cluster.trim_start_matches(['.', '-']).to_owned();
    given.import = given.import.as_deref().map(original::resolve);
    Ok(given)
}

fn with_chosen_ports(args: &Args, options: &Options) -> Result<RawConfig> {
    let mut raw = config_of_options(args)?;
    choose_peer_and_http_ports(&mut raw.member[0], &options.latest, None);
    Ok(raw)
}

/// None for the default port. A port in use that no other database has is an error, since the stock server may run.
fn port_without_option(home: &EnrolmentDirectory) -> Result<Option<u16>> {
    let taken = ports::taken_beside(home)?;
    if !taken.contains(&DURUS_PORT) {
        return Ok(None);
    }
    let is_free = |port: &u16| {
        !taken.contains(port) && std::net::TcpListener::bind((address::LOOPBACK, *port)).is_ok()
    };
    let port = address::NODE_PORTS
        .into_iter()
        .find(is_free)
        .context("other databases have the usual ports: add --port")?;
    outln!("Another database of this host has port {DURUS_PORT}, so this one gets port {port}.");
    Ok(Some(port))
}

/// Finds the mistakes in the addresses before a restore, which can take hours.
fn try_addresses(args: &Args, options: &Options, home: &EnrolmentDirectory) -> Result<()> {
    let mut given = with_chosen_ports(args, options)?;
    if args.advertise.is_some() {
        AddressOptions::of(&options.new).apply_to_config(&mut given)?;
    }
    let created = directories_to_be_created(home);
    // The service of a new node has no port open yet, but it makes the directory of its Unix socket itself.
    let is_left_to_service = args.service && !args.single.address.is_empty();
    let checked = create_and_lock_directory(home)
        .and_then(|_lock| check_addresses(home, &given, is_left_to_service));
    remove_unused_new_dirs(&created);
    checked
}

fn check_file_and_log_paths(config: &Config, file: &Path, home: &EnrolmentDirectory) -> Result<()> {
    ensure!(
        home.real_path() != file,
        "the node's directory must not have the same name as the file: name another directory with --data"
    );
    let has_directory = file.parent().is_some_and(Path::is_dir);
    ensure!(has_directory, "the directory of {} does not exist", file.display());
    // The option is saved, so a mistake would also fail later starts. The data directory is created later.
    let Some(log) = &config.log.file else { return Ok(()) };
    let directory = log.parent().unwrap_or(log);
    let is_directory = log.is_dir() || log == home.path();
    ensure!(!is_directory, "the --logfile {} is a directory: name a file in it", log.display());
    if directory == home.path() {
        return Ok(());
    }
    ensure!(
        directory.is_dir(),
        "cannot write the --logfile: the directory {} does not exist",
        directory.display()
    );
    let changed = if log.exists() { log.as_path() } else { directory };
    rustix::fs::access(changed, rustix::fs::Access::WRITE_OK)
        .with_context(|| format!("cannot write the --logfile {}", log.display()))
}

/// Refuses to create a database from a stale or unfit file, or where a node has been. Creates nothing.
fn check_may_create_database(args: &Args, file: &Path, home: &EnrolmentDirectory) -> Result<()> {
    let config = config_of_options(args)?.check()?;
    if args.restore.archive_location().is_none() {
        if File::open(file).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
            packmaster_server::sudo::note_needs_owner_of(file);
        }
        refuse_if_unfinished(file)?;
        check_import(&config)?;
        imported::refuse_if_marked(file, home, args.single.port.filter(|_| args.has_data_option))?;
        config.import.iter().try_for_each(|file| check_file_format(file))?;
    }
    check_service_conflicts(home, args.service)?;
    ports::refuse_duplicate(&config, home, file)
}

/// Writes the node's certificate and configuration, after all checks of the options. Returns whether the node's next
/// start creates the database.
fn write_config_and_certs(
    args: &Args,
    options: &Options,
    file: &Path,
    home: &EnrolmentDirectory,
    settings: &[(String, String)],
    has_lock: bool,
) -> Result<bool> {
    let lock = if has_lock { None } else { claim_to_start(home, args.service)? };
    let import = config_of_options(args)?.import;
    let is_new = !has_data(home.path());
    let is_first = !home.configuration().exists();
    if !is_new && !is_first {
        imported::refuse_stale_unserved_import(file, home)?;
    }
    let mut raw = if is_first {
        with_chosen_ports(args, options)?
    } else {
        refuse_other_file(home, file)?;
        let apply = |new: &_| saved_config::apply(home, new, &options.latest, lock.is_none());
        options.apply_to_node(home, apply)?
    };
    if is_first && args.advertise.is_some() {
        AddressOptions::of(&options.new).apply_to_config(&mut raw)?;
    }
    check_addresses(home, &raw, args.service)?;
    if is_first {
        create_ca_and_certificate(home, &raw)?;
    }
    let imports = is_new && raw.join.is_none();
    let mark = DatabaseMark::new(home.path(), Some(file), None);
    // A node that was configured by hand has only a marker to show that the file is the one that it has imported.
    let is_imported = imports || mark.found().iter().any(|marker| mark.is_unchanged_since(marker));
    let present = ImportedFileStamp::of(file)
        .filter(|_| is_imported)
        .unwrap_or(ImportedFileStamp::missing(file));
    home.change_note(|note| {
        match &mut note.original {
            Some(recorded) if !imports && original::resolve(&recorded.path) == file => {
                file.clone_into(&mut recorded.path)
            }
            Some(recorded) if !imports && recorded.path.symlink_metadata().is_ok() => {}
            // The file has moved, or a deployment has deleted the link to it.
            Some(recorded) if !imports => {
                (recorded.path, note.is_file_retired) = (file.to_owned(), false)
            }
            _ => (note.original, note.is_file_retired) = (Some(present), false),
        }
        note.linked_file = args.single.file.as_deref().and_then(original::path_through_link);
        note.pack_bytes =
            if imports { options.latest.gcbytes } else { options.new.gcbytes.or(note.pack_bytes) };
        note.is_private &= args.advertise.is_none();
        note.settings.extend(settings.iter().cloned());
    })?;
    if let Some((_, url)) = settings.iter().find(|(name, _)| name == ARCHIVE_URL) {
        durable::write(&home.path().join(TAKEOVER_MARKER_FILE), url, 0o600)?;
    }
    let has_file = import.is_some();
    if imports {
        raw.import = import;
        mark.remove(|_| true);
    }
    write_node_config(home, raw)?;
    options.remember(home)?;
    let (data, file) = (home.path().display(), file.display());
    match (imports, has_file) {
        (true, true) => outln!(
            "Importing {file} into {data}.\nThe original gets another name, and a dead link takes its place. \
             `cp -a`, `rsync -a` and `tar`\nthen save only that link: use `packmaster ctl backup`. \
             `packmaster leave` is the way back."
        ),
        (true, false) => {
            outln!("{file} does not exist, so an empty database is created in {data}.")
        }
        (false, _) => outln!("Serving the data in {data}."),
    }
    Ok(imports)
}

/// Refuses a file of another format by its first bytes, before a directory is created for it.
fn check_file_format(file: &Path) -> Result<()> {
    let (directory, name) = split_dir_and_name(file)?;
    let mut head = Vec::new();
    File::open(file)?.take(8).read_to_end(&mut head)?;
    if head.is_empty() || head == b"SHELF-1\n" {
        Ok(())
    } else {
        verify::verify_named_file(&PosixDisk::read_only(directory), name).map(drop)
    }
}

fn create_ca_and_certificate(home: &EnrolmentDirectory, raw: &RawConfig) -> Result<()> {
    let members =
        known_state(&PosixDisk::read_only(home.path()))?.map_or(0, |state| state.members().count());
    ensure!(
        members <= 1,
        "{} belongs to a cluster that was configured by hand: start it with `packmaster node`",
        home.path().display()
    );
    issuer::create_ca_and_first_cert(home, &raw.cluster, &raw.node)?;
    Ok(home.change_note(|note| note.is_private = true)?)
}

fn refuse_other_file(home: &EnrolmentDirectory, file: &Path) -> Result<()> {
    let note = home.metadata()?;
    let is_its_file = |recorded: &ImportedFileStamp| {
        original::resolve(&recorded.path) == file
            || ImportedFileStamp::of(file).is_none_or(|now| now.is_same_version(recorded))
    };
    match note.original {
        Some(original) if is_its_file(&original) => Ok(()),
        Some(original) => bail!(
            "{} has the data of {}: name another directory with --data",
            home.path().display(),
            original.path.display()
        ),
        None => bail!(
            "{0} has joined a cluster. To start it: packmaster join --data {0}",
            quoted_path(home.path())
        ),
    }
}

fn serve_read_only(single: &SingleNodeArgs, file: &Path) -> Result<()> {
    // After an import, the file itself is stale.
    let home = EnrolmentDirectory::new(&single::build_raw_config(single)?.data)?;
    let current = home.path().join(CURRENT);
    let has_left = matches!(DirectoryKind::of(&home), DirectoryKind::Ended(End::Left));
    let file = if current.exists() && !has_left { &current } else { file };
    if !has_left {
        refuse_unusable_directory(&home)?;
    }
    if file != current && original::path_before_retirement(file).is_none() {
        imported::refuse_if_marked(file, &home, None)?;
    }
    let address = address::format_host_port(single.host(), single.port());
    let listener = resolve_client_port(&address)
        .and_then(std::net::TcpListener::bind)
        .with_context(|| format!("cannot listen on {address}"))?;
    let objects = past::locate_objects_as_of(file, &past::PointInTime::default())?;
    serve::announce_and_serve(&listener, objects, &file.display().to_string())
}
