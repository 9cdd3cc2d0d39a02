//! Builds the packmaster binary under test, in the same profile as the tests, and those of earlier releases.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use packmaster_core::admin::model::Status;
use packmaster_core::admin::{status, testing};
use serde_json::Value;

use crate::child::Limited;
use crate::{permit, stock};

/// The version and the commit of the last release before this one. To be changed after each release.
pub const PREVIOUS: (&str, &str) = ("0.9.0", "fc03994313ea6626f6ee7cc91ce38f49f82ffb1f");
/// The release that wrote the first `stand-in.json`, and the newest one that this version refuses to talk to.
pub const RELEASE_0_8: (&str, &str) = ("0.8.0", "5c4a6de31ee2cd9c1e97dc1988ca4d0d3dc198b5");
/// The release that wrote the first records of copies, known voters of proxies, and writers of archives.
pub const RELEASE_0_7: (&str, &str) = ("0.7.0", "cbf38572e6ffc2500239361549a8c69f161c4d78");
/// The release that wrote the first files `spare` and `lost-end`.
pub const RELEASE_0_6: (&str, &str) = ("0.6.0", "3382f416d422e7658eec35f516b5d8e11d288c36");
/// The release that wrote the first commands of level 3, reserves, and markers of a creation.
pub const RELEASE_0_5: (&str, &str) = ("0.5.0", "1b9ad1e9543ecbe449fcc242efe11e41c43dd611");
/// The release that wrote the first ledgers of invitations. Its clusters do not pack when disk space is low.
pub const RELEASE_0_4: (&str, &str) = ("0.4.0", "b4d0971268f2c5367988820b622cfdcd455cd1b0");
/// The release that wrote the first saved indexes, tokens, and directories of `serve` and `join`.
pub const RELEASE_0_3: (&str, &str) = ("0.3.0", "7ee180ee9cdcc7fac3265f7993b6dabb1ee660f1");
/// The release that wrote archives of format 1 and the first notes of replicas.
pub const RELEASE_0_2: (&str, &str) = ("0.2.0", "eb7b4ef0cc3b2af6c7a22448081ea2ee4034f270");
/// The first release.
pub const RELEASE_0_1: (&str, &str) = ("0.1.0", "173c474952f1734b79d8b028e430109d8d328959");

/// A limit against hangs for a build, which may include all libraries.
const BUILD_LIMIT: Duration = Duration::from_secs(2 * 3600);

/// The path of the binary: `PACKMASTER_BIN`, or the result of a cargo build that runs once in each test process.
///
/// # Panics
/// If the build fails.
pub fn packmaster() -> PathBuf {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    // Without stock Durus this process ends, which must happen before any test has started a node.
    stock::python();
    let path = BINARY.get_or_init(|| match env::var_os("PACKMASTER_BIN") {
        Some(path) => PathBuf::from(path),
        None => build(&stock::workspace(), |command| command.arg("--offline"))
            .unwrap_or_else(|error| panic!("cannot build packmaster: {error:#}")),
    });
    path.clone()
}

/// The binary of a release, built from git once for each target directory. None if this checkout lacks that commit.
///
/// # Panics
/// If the build fails.
pub fn release((version, commit): (&str, &str)) -> Option<PathBuf> {
    let git = || {
        let mut git = Command::new("git");
        git.current_dir(stock::workspace());
        git
    };
    stock::run(git().args(["cat-file", "-e", commit])).ok()?;
    // Other tests need this binary, and cannot build it during the long build below.
    packmaster();
    let made = stock::made(&format!("packmaster-{version}"), |dir| {
        let (archive, source) = (dir.join("source.tar"), dir.join("source"));
        fs::create_dir(&source)?;
        stock::run(git().args(["archive", commit, "--output"]).arg(&archive))?;
        stock::run(Command::new("tar").arg("-xf").arg(&archive).current_dir(&source))?;
        share_libraries(&source)?;
        let built = build(&source, |command| {
            // The libraries that the tests have built are used again, and the binary under test stays where it is.
            command.env("CARGO_BUILD_BUILD_DIR", stock::target_dir());
            command.env("CARGO_TARGET_DIR", source.join("target")).env("CARGO_INCREMENTAL", "0");
            // Optimizing would take longer than the tests with this binary.
            for package in ["packmaster", "packmaster-pure", "packmaster-core", "packmaster-proto"]
            {
                for setting in ["opt-level=0", "debug=false"] {
                    command.arg(format!("--config=profile.dev.package.{package}.{setting}"));
                }
            }
            command
        })?;
        fs::copy(built, dir.join("packmaster"))?;
        Ok(fs::remove_dir_all(source).and_then(|()| fs::remove_file(archive))?)
    });
    let dir = made.unwrap_or_else(|error| panic!("cannot build packmaster {version}: {error:#}"));
    // Without optimization, even idle nodes keep the machine busy.
    permit::take();
    Some(dir.join("packmaster"))
}

/// Reads the status that an earlier release has printed. A field that it lacks gets the value of a quiet cluster.
pub fn status_of_any_release(mut json: Value) -> serde_json::Result<Status> {
    fn fill(json: &mut Value, sample: Value) {
        if let (Value::Object(fields), Value::Object(sample)) = (json, sample) {
            for (name, value) in sample {
                fill(fields.entry(name).or_insert(value.clone()), value);
            }
        }
    }
    if json["nodes"][0]["version"] != env!("CARGO_PKG_VERSION") {
        let quiet =
            Status { problems: Vec::new(), steps: Vec::new(), ..status::status(&testing::view(1)) };
        fill(&mut json, serde_json::to_value(quiet)?);
    }
    serde_json::from_value(json)
}

/// Gives the sources of a release the versions, features and profiles that libraries have in this workspace.
/// Cargo uses a built library again only if all three are the same.
fn share_libraries(source: &Path) -> Result<()> {
    let workspace = stock::workspace();
    fs::copy(workspace.join("Cargo.lock"), source.join("Cargo.lock"))?;
    let read = |dir: &Path| fs::read_to_string(dir.join("Cargo.toml"));
    let (ours, theirs) = (read(&workspace)?, read(source)?);
    let is_profile = |table: &&str| table.starts_with("profile.");
    let tables = theirs.split("\n[").filter(|table| !is_profile(table));
    let tables = Vec::from_iter(tables.chain(ours.split("\n[").filter(is_profile)));
    // Its tests would bring libraries and features of their own.
    let mut manifest = tables.join("\n[").replacen("\"cluster-tests\", ", "", 1);
    manifest = manifest.replacen("members = [\"cluster-tests\"]", "members = []", 1);
    if !source.join("src/features").exists() {
        let features = workspace.join("src/features");
        manifest += &format!("\n[dependencies.packmaster-features]\npath = {features:?}\n");
    }
    Ok(fs::write(source.join("Cargo.toml"), manifest)?)
}

fn build(workspace: &Path, adjust: impl FnOnce(&mut Command) -> &mut Command) -> Result<PathBuf> {
    let _lock = stock::lock("build.lock")?;
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut command = Command::new(cargo);
    // With the whole workspace, dependencies have the same features as in the tests, and cargo does not build them
    // twice.
    command.args(["build", "--workspace", "--bin", "packmaster", "--message-format=json"]);
    adjust(&mut command);
    // Cargo describes this package to its tests in the environment. The build script of `ring` would run again for
    // that, and after it everything that uses TLS would be compiled again, both now and in the next `cargo test`.
    let told = env::vars_os().map(|(name, _)| name);
    for name in told.filter(|name| {
        let name = name.to_string_lossy();
        name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
    }) {
        command.env_remove(name);
    }
    match profile()?.as_str() {
        "debug" => {}
        "release" => {
            command.arg("--release");
        }
        other => {
            command.args(["--profile", other]);
        }
    }
    command.current_dir(workspace);
    let output =
        command.output_within(BUILD_LIMIT).with_context(|| format!("start {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} failed:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let messages = String::from_utf8(output.stdout).context("read cargo's messages")?;
    messages
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .filter(|message| message["target"]["name"] == "packmaster")
        .find_map(|message| message["executable"].as_str().map(PathBuf::from))
        .context("cargo succeeded but named no executable")
}

/// The name of the directory below `target` that has this test: .../target/PROFILE/build/PACKAGE/HASH/out/test.
fn profile() -> Result<String> {
    let me = env::current_exe().context("find the path of this test")?;
    let build = me.ancestors().find(|dir| dir.ends_with("build"));
    let dir = build.and_then(|build| build.parent()?.file_name());
    let dir = dir.with_context(|| format!("{me:?} is not in a build directory of Cargo"))?;
    Ok(dir.to_string_lossy().into_owned())
}
