//! nginx with the configuration of the guide.

use std::{
    fs,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    process::Command,
    thread::sleep,
    time::Duration,
};

use postrider::core::Env;
use tempfile::TempDir;

use crate::drills::process::Process;

pub(crate) const HOST: &str = "ops.example.org";

pub(crate) struct Nginx {
    pub(crate) address: SocketAddr,
    _process: Process,
    _folder: TempDir,
}

impl Nginx {
    /// `console` is the address of the console.
    pub(crate) fn start(console: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().to_str().unwrap();
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={HOST} -keyout ops.key -out ops.crt"
        );
        let created =
            Command::new("openssl").args(request.split(' ')).current_dir(path).output().unwrap();
        assert!(created.status.success(), "{created:?}");
        // nginx cannot choose a free port, so each one has a loopback address of its own.
        let [a, b, c, ..] = Env::system().random().to_le_bytes();
        let address = SocketAddr::from((Ipv4Addr::new(127, a, b, c.clamp(2, 254)), 8443));
        let guide = include_str!("../../../../docs/console.md");
        let server = guide
            .split("```")
            .find_map(|block| block.strip_prefix("nginx"))
            .expect("a configuration");
        let server = server
            .replace("listen 443", &format!("listen {address}"))
            .replace("127.0.0.1:7678", console)
            .replace("/etc/ssl", path);
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|it| format!("{it}_temp_path {it};"))
            .concat();
        let all = format!(
            "daemon off; master_process off; pid pid; error_log stderr; events {{}} http {{ access_log off; {temporary} {server} }}"
        );
        fs::write(folder.path().join("nginx.conf"), all).unwrap();
        let process = Process::spawn(Command::new("nginx").args([
            "-p",
            path,
            "-c",
            "nginx.conf",
            "-e",
            "stderr",
        ]));
        let answers = |_| {
            TcpStream::connect(address).inspect_err(|_| sleep(Duration::from_millis(50))).is_ok()
        };
        assert!((0..1_200).any(answers), "nginx has not started");
        Self { address, _process: process, _folder: folder }
    }
}
