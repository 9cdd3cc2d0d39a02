//! An S3 server on loopback: moto from PyPI, installed below the target directory. It checks signatures.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use cluster_tests::child::Running;
use cluster_tests::client::connect_tcp;
use cluster_tests::ports::Ports;
use cluster_tests::stock;
use cluster_tests::wait;

const MOTO: &str = "5.2.7";
/// The only bucket.
pub const BUCKET: &str = "bucket";

/// Killed when it is dropped.
pub struct S3 {
    pub address: SocketAddr,
    key: String,
    secret: String,
    child: Running,
    _ports: Ports,
}

impl S3 {
    pub fn start() -> S3 {
        let home = stock::made(&format!("moto-{MOTO}"), |dir| {
            stock::run(Command::new("python3").args(["-m", "venv"]).arg(dir))?;
            let packages = [&format!("moto[s3]=={MOTO}"), "flask", "flask-cors"];
            stock::run(stock::pip(&dir.join("bin/python")).arg("install").args(packages))
        });
        let home = home.unwrap_or_else(|error| panic!("cannot install moto: {error:#}"));
        let ports = Ports::reserve();
        let address = SocketAddr::from(([127, 0, 0, 1], ports.port(0)));
        let mut command = Command::new(home.join("bin/python"));
        command
            .args(["-m", "moto.server", "-H", "127.0.0.1", "-p", &address.port().to_string()])
            .env_clear()
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let child = Running::start(&mut command);
        let mut s3 =
            S3 { address, key: String::new(), secret: String::new(), child, _ports: ports };
        wait::until("moto to listen", || {
            assert_eq!(s3.child.try_wait().expect("query moto"), None, "moto has ended");
            connect_tcp(address).ok()
        });
        s3.make_user();
        s3.request("s3", &format!("PUT /{BUCKET}"), "");
        s3.check_signatures(true);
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
            .env("AWS_REGION", "us-east-1")
            .env("AWS_ACCESS_KEY_ID", &self.key)
            .env("AWS_SECRET_ACCESS_KEY", &self.secret);
    }

    /// Removes all objects, as a lifecycle rule does.
    pub fn empty(&self) {
        self.check_signatures(false);
        for key in elements(&self.request("s3", &format!("GET /{BUCKET}?list-type=2"), ""), "Key") {
            self.request("s3", &format!("DELETE /{BUCKET}/{key}"), "");
        }
        self.check_signatures(true);
    }

    fn make_user(&mut self) {
        let iam = |action: &str| {
            self.request("iam", "POST /", &format!("Version=2010-05-08&UserName=t&Action={action}"))
        };
        iam("CreateUser");
        let allow = r#"{"Effect":"Allow","Action":"s3:*","Resource":"*"}"#;
        let policy = format!(r#"{{"Version":"2012-10-17","Statement":[{allow}]}}"#);
        iam(&format!("PutUserPolicy&PolicyName=all&PolicyDocument={policy}"));
        let keys = iam("CreateAccessKey");
        let element = |name| elements(&keys, name).pop().expect("keys in the answer");
        (self.key, self.secret) = (element("AccessKeyId"), element("SecretAccessKey"));
    }

    fn check_signatures(&self, check: bool) {
        self.request("moto", "POST /moto-api/reset-auth", if check { "0" } else { "inf" });
    }

    /// An unsigned request. moto takes the name of the service from the header.
    fn request(&self, service: &str, line: &str, body: &str) -> String {
        let kind =
            if service == "iam" { "application/x-www-form-urlencoded" } else { "text/plain" };
        let mut stream = connect_tcp(self.address).expect("connect to moto");
        let request = format!(
            "{line} HTTP/1.0\r\nHost: {}\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=setup/20260101/us-east-1/{service}/aws4_request, \
             SignedHeaders=host, Signature=0\r\n\r\n{body}",
            self.address,
            body.len()
        );
        stream.write_all(request.as_bytes()).expect("send to moto");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("read moto's answer");
        assert!(answer[9..].starts_with('2'), "{line}: {answer}");
        answer
    }
}

/// The texts of all XML elements with this name.
fn elements(xml: &str, name: &str) -> Vec<String> {
    let start = format!("<{name}>");
    let texts = xml.split(&start).skip(1).filter_map(|rest| rest.split('<').next());
    texts.map(str::to_owned).collect()
}
