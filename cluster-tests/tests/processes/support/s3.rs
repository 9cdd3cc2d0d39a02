//! An S3 server on loopback, which checks signatures.
//!
//! By default it is moto from PyPI, installed below the target directory. `S3_SERVER=seaweedfs` or `S3_SERVER=minio`
//! chooses a real server, whose program, `weed` or `minio`, must be in `PATH`.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::SystemTime;

use cluster_tests::child::Running;
use cluster_tests::client::connect_tcp;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use cluster_tests::wait;
use ring::{digest, hmac};
use serde_json::json;
use tempfile::TempDir;

const MOTO: &str = "5.2.7";
/// The only bucket.
pub const BUCKET: &str = "bucket";
const REGION: &str = "us-east-1";
/// The keys of a real server. moto makes up its own.
const KEY: &str = "dummy-key";
const SECRET: &str = "dummy-secret";

/// Killed when it is dropped.
pub struct S3 {
    pub address: SocketAddr,
    key: String,
    secret: String,
    child: Running,
    dir: TempDir,
    _ports: Ports,
}

impl S3 {
    pub fn start() -> S3 {
        let (ports, dir) = (Ports::reserve(), TempDir::new().expect("create a directory"));
        let name = std::env::var("S3_SERVER").unwrap_or_else(|_| "moto".to_owned());
        let mut command = match name.as_str() {
            "moto" => moto(&ports),
            "seaweedfs" => seaweedfs(&ports, dir.path()),
            "minio" => minio(&ports),
            _ => panic!("S3_SERVER is {name}: set it to moto, seaweedfs or minio"),
        };
        let log = File::create(dir.path().join("log")).expect("create a log");
        command.current_dir(dir.path()).env("HOME", dir.path()).stdin(Stdio::null());
        command.stdout(log.try_clone().expect("share a log")).stderr(log);
        let mut s3 = S3 {
            address: SocketAddr::from(([127, 0, 0, 1], ports.port(0))),
            key: KEY.to_owned(),
            secret: SECRET.to_owned(),
            child: Running::start(&mut command),
            dir,
            _ports: ports,
        };
        // A real server listens before it can store objects.
        let probe = format!("/{BUCKET}/probe");
        for path in [&format!("/{BUCKET}"), &probe] {
            wait::until_ok(&format!("{name} to create {path}"), || {
                let log = fs::read_to_string(s3.dir.path().join("log")).unwrap_or_default();
                assert_eq!(s3.child.try_wait().expect("query the server"), None, "{log}");
                s3.request("s3", "PUT", path, if *path == probe { b"probe" } else { b"" })
            });
        }
        s3.request("s3", "DELETE", &probe, b"").expect("remove an object");
        if name == "moto" {
            s3.make_user();
        }
        s3
    }

    /// Gives the command this server's endpoint and keys, and no other setting of AWS.
    pub fn configure(&self, command: &mut Command) {
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("AWS_") {
                command.env_remove(name);
            }
        }
        command
            .env("AWS_ENDPOINT", format!("http://{}", self.address))
            .env("AWS_ALLOW_HTTP", "true")
            .env("AWS_REGION", REGION)
            .env("AWS_ACCESS_KEY_ID", &self.key)
            .env("AWS_SECRET_ACCESS_KEY", &self.secret);
    }

    /// The first 1,000 keys, as XML spells them.
    pub fn keys(&self) -> Vec<String> {
        let page = self.request("s3", "GET", &format!("/{BUCKET}?list-type=2"), b"");
        elements(&page.expect("list the bucket"), "Key")
    }

    /// Returns whether the server has accepted the object.
    pub fn put(&self, key: &str, bytes: &[u8]) -> bool {
        let path = format!("/{BUCKET}/{}", key.replace('\r', "%0D"));
        self.request("s3", "PUT", &path, bytes).is_ok()
    }

    /// Removes all objects, as a lifecycle rule does.
    pub fn empty(&self) {
        for key in self.keys() {
            self.request("s3", "DELETE", &format!("/{BUCKET}/{key}"), b"")
                .expect("remove an object");
        }
    }

    fn make_user(&mut self) {
        let iam = |action: &str| {
            let body = format!("Version=2010-05-08&UserName=t&Action={action}");
            self.request("iam", "POST", "/", body.as_bytes()).expect("ask moto")
        };
        iam("CreateUser");
        let allow = r#"{"Effect":"Allow","Action":"s3:*","Resource":"*"}"#;
        let policy = format!(r#"{{"Version":"2012-10-17","Statement":[{allow}]}}"#);
        iam(&format!("PutUserPolicy&PolicyName=all&PolicyDocument={policy}"));
        let keys = iam("CreateAccessKey");
        let element = |name| elements(&keys, name).pop().expect("keys in the answer");
        (self.key, self.secret) = (element("AccessKeyId"), element("SecretAccessKey"));
        // Only now does moto begin to check signatures.
        self.request("moto", "POST", "/moto-api/reset-auth", b"0").expect("ask moto");
    }

    /// Returns the answer, which is an error unless its status is 2xx. moto takes the service from the signature.
    fn request(
        &self,
        service: &str,
        method: &str,
        target: &str,
        body: &[u8],
    ) -> Result<String, String> {
        let kind =
            if service == "iam" { "application/x-www-form-urlencoded" } else { "text/plain" };
        let head = format!(
            "{method} {target} HTTP/1.0\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n{}\r\n",
            body.len(),
            self.signed_headers(service, method, target, body)
        );
        let exchange = || {
            let (mut stream, mut answer) = (connect_tcp(self.address)?, String::new());
            stream.write_all(&[head.as_bytes(), body].concat())?;
            stream.read_to_string(&mut answer)?;
            io::Result::Ok(answer)
        };
        let answer = exchange().map_err(|error| error.to_string())?;
        if answer.get(9..10) == Some("2") { Ok(answer) } else { Err(answer) }
    }

    /// The header lines of AWS Signature Version 4. The target must be in its canonical form.
    fn signed_headers(&self, service: &str, method: &str, target: &str, body: &[u8]) -> String {
        const NAMES: &str = "host;x-amz-content-sha256;x-amz-date";
        let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        let hash = |bytes: &[u8]| hex(digest::digest(&digest::SHA256, bytes).as_ref());
        let time = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        let (time, payload) = (time.replace(['-', ':'], ""), hash(body));
        let headers =
            format!("host:{}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n", self.address);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let request = format!("{method}\n{path}\n{query}\n{headers}\n{NAMES}\n{payload}");
        let scope = format!("{}/{REGION}/{service}/aws4_request", &time[..8]);
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(request.as_bytes()));
        let mut signature = format!("AWS4{}", self.secret).into_bytes();
        for part in scope.split('/').chain([text.as_str()]) {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &signature);
            signature = hmac::sign(&key, part.as_bytes()).as_ref().to_vec();
        }
        format!(
            "{}Authorization: AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={NAMES}, Signature={}\r\n",
            headers.replace('\n', "\r\n"),
            self.key,
            hex(&signature)
        )
    }
}

/// A command for a program in `PATH`, without the rest of the environment.
fn bare_command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command
}

fn moto(ports: &Ports) -> Command {
    let home = stock::made(&format!("moto-{MOTO}"), |dir| {
        stock::run(Command::new("python3").args(["-m", "venv"]).arg(dir))?;
        let packages = [&format!("moto[s3]=={MOTO}"), "flask", "flask-cors"];
        stock::run(stock::pip(&dir.join("bin/python")).arg("install").args(packages))
    });
    let home = home.unwrap_or_else(|error| panic!("cannot install moto: {error:#}"));
    let mut command = bare_command(home.join("bin/python"));
    command.args(["-m", "moto.server", "-H", "127.0.0.1", "-p", &ports.port(0).to_string()]);
    command
}

fn seaweedfs(ports: &Ports, dir: &Path) -> Command {
    let credentials = json!([{"accessKey": KEY, "secretKey": SECRET}]);
    let user = json!({"name": "test", "credentials": credentials, "actions": ["Admin"]});
    fs::write(dir.join("s3.json"), json!({ "identities": [user] }).to_string())
        .expect("write a file");
    let mut command = bare_command("weed");
    command.args(["server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
    command.args(["-dir=.", "-master.volumeSizeLimitMB=256", "-volume.max=32"]);
    command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
    command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
    for (nth, part) in (0..).zip(["s3", "master", "volume", "filer"]) {
        command.arg(format!("-{part}.port={}", ports.port(2 * nth)));
        command.arg(format!("-{part}.port.grpc={}", ports.port(2 * nth + 1)));
    }
    command
}

fn minio(ports: &Ports) -> Command {
    let mut command = bare_command("minio");
    command.args([
        "server",
        "--quiet",
        "--address",
        &format!("127.0.0.1:{}", ports.port(0)),
        "data",
    ]);
    command.env("MINIO_ROOT_USER", KEY).env("MINIO_ROOT_PASSWORD", SECRET);
    command
        .envs(["MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"].map(|name| (name, "off")));
    command
}

/// The texts of all XML elements with this name.
fn elements(xml: &str, name: &str) -> Vec<String> {
    let start = format!("<{name}>");
    let texts = xml.split(&start).skip(1).filter_map(|rest| rest.split('<').next());
    texts.map(str::to_owned).collect()
}
