//! Clusters on a network with an HTTP proxy (Debian's tinyproxy). Every host is a network namespace
//! of the test, and none has a route out.

use std::fs::{File, OpenOptions, create_dir_all, read_to_string, write};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use towline_end_to_end::busybox::Busybox;
use towline_end_to_end::cluster::{BOOT, SHORT, in_path};
use towline_end_to_end::lan::Lan;
use towline_end_to_end::run::wait_for;
use towline_end_to_end::{Cluster, Fleet, Running, skipped};

const PASSWORD: &str = "pr0xy-s3cret";
/// A private address of the proxy's host.
const INTRANET: &str = "10.99.0.1";

/// A process that is killed on drop.
struct Server(Child);

impl Server {
    /// Starts a server on `host`, and waits until it listens on `port`.
    fn start(lan: &Lan, host: &str, port: u16, command: &mut Command, log: &Path) -> Self {
        let log = File::create(log).expect("a log");
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a log")).stderr(log);
        let server = Self(command.spawn().expect("the server starts"));
        let address = (lan.address(host), port);
        wait_for("a server to listen", SHORT, || lan.on(host, || TcpStream::connect(address).ok()));
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Responds to HTTP requests on a port of `host` with the client's address.
fn serve_web(lan: &Lan, host: &str, port: u16) {
    let listener = lan.on(host, || TcpListener::bind(("0.0.0.0", port))).expect("a listener");
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let client = stream.peer_addr().map(|peer| peer.ip().to_string()).unwrap_or_default();
            drop(write!(stream, "HTTP/1.0 200 OK\r\n\r\n{client}"));
        }
    });
}

/// Starts tinyproxy on `proxy`, the only host that can resolve the test's names.
fn start_proxy(lan: &Lan, dir: &Path) -> Server {
    let own = lan.address("proxy");
    let web = lan.address("web");
    let hosts = format!(
        "{web} packages.example registry.example\n{INTRANET} wiki.example wiki.internal\n\
         {own} alias.example\n"
    );
    write(dir.join("hosts"), hosts).expect("a file");
    let ports = [5000, 7420, 7430, 8080, 3128].map(|port| format!("ConnectPort {port}\n")).concat();
    let config = format!("Port 3128\nListen {own}\nLogLevel Connect\nBasicAuth alice {PASSWORD}\n");
    write(dir.join("tinyproxy.conf"), config + &ports).expect("a file");
    let script = "ip address add $0/32 dev lo && mount --bind hosts /etc/hosts && \
                  exec tinyproxy -d -c tinyproxy.conf";
    let mut command = lan.command("proxy", "unshare");
    command.args(["--mount", "sh", "-c", script, INTRANET]).current_dir(dir);
    Server::start(lan, "proxy", 3128, &mut command, &dir.join("tinyproxy.out"))
}

/// Starts docker-registry on `web`, with a self-signed certificate made as its manual describes.
fn start_registry(lan: &Lan, dir: &Path) -> Server {
    let certificate = "config/containers/certs.d/registry.example:5000/ca.crt";
    create_dir_all(dir.join(certificate).parent().expect("a directory")).expect("a directory");
    let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem \
                   -subj /CN=registry -addext subjectAltName=DNS:registry.example -out";
    let mut openssl = Command::new("openssl");
    openssl.args(request.split(' ')).arg(certificate).current_dir(dir);
    Running::start(&mut openssl, None).finish(SHORT).ok();
    let store = dir.join("registry").display().to_string();
    let config = format!(
        "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {store}\nhttp:\n  \
         addr: 0.0.0.0:5000\n  tls:\n    certificate: {certificate}\n    key: key.pem\n"
    );
    write(dir.join("registry.yml"), config).expect("a file");
    let mut command = lan.command("web", "docker-registry");
    command.args(["serve", "registry.yml"]).current_dir(dir);
    Server::start(lan, "web", 5000, &mut command, &dir.join("registry.out"))
}

fn create_box(laptop: &Cluster) {
    let words = "create --name box --no-sync --image base:1 --cpus 1 --memory 128m --disk 256m";
    laptop.tow(words.split(' ')).finish(BOOT).ok();
}

/// Returns the body that the sandbox `box` gets from `host:port`, or `None` if it gets none.
fn fetch(laptop: &Cluster, endpoint: &str) -> Option<String> {
    let url = format!("http://{endpoint}/");
    let wget = ["exec", "--no-sync", "box", "--", "busybox", "wget", "-qO-", &url];
    let done = laptop.tow(wget).finish(SHORT);
    (done.code == 0).then(|| done.out())
}

#[test]
fn everything_works_where_only_the_proxy_has_routes() {
    let mut tools = ["tinyproxy", "docker-registry", "openssl"].into_iter();
    if let Some(tool) = tools.find(|tool| !in_path(tool)) {
        skipped!("`{tool}` is not installed: make test installs it");
    }
    let hosts = ["laptop", "m1", "n1", "proxy", "web"];
    let (lan, mut laptop, image) = match (Lan::new(&hosts), Cluster::prepare(), Busybox::find()) {
        (Ok(lan), Ok(laptop), Ok(image)) => (lan, laptop.without_vms(), image),
        (Err(why), ..) | (_, Err(why), _) | (.., Err(why)) => skipped!("{why}"),
    };
    // The laptop's packets to the node get no reply, and the other routes fail at once.
    for (from, to) in [("laptop", "m1"), ("n1", "laptop"), ("n1", "m1"), ("n1", "web")] {
        lan.cut(from, to);
    }
    let dir = laptop.root().to_owned();
    let _servers = (start_proxy(&lan, &dir), start_registry(&lan, &dir));
    ["web", "proxy"].into_iter().for_each(|host| serve_web(&lan, host, 8080));
    serve_web(&lan, "web", 80);
    let proxy = lan.address("proxy").to_owned();
    let web = lan.address("web").to_owned();
    laptop.set("HTTPS_PROXY", &format!("alice:{PASSWORD}@{proxy}:3128"));
    let fleet = Fleet::on_given_lan(lan, laptop, &["m1"], &["n1"]);
    let laptop = &fleet.laptop;

    image.import(laptop);
    let name = "registry.example:5000/base:1";
    laptop.tow(["image", "push", "base:1", name]).finish(BOOT).ok();
    laptop.tow(["image", "pull", name]).finish(BOOT).ok();
    create_box(laptop);
    let why = || laptop.tow(["why", "box"]).finish(SHORT).ok().out();

    // The proxy carries connections to checked addresses, and its refusals are explained.
    assert_eq!(fetch(laptop, &format!("{web}:8080")), Some(proxy.clone()));
    assert_eq!(fetch(laptop, &format!("{web}:8081")), None);
    // It refuses CONNECT to port 80, but takes ordinary requests.
    assert_eq!(fetch(laptop, &web), Some(proxy.clone()));
    // It could reach all of these, but is never asked to.
    let unlisted = ["packages.example", "wiki.example", "alias.example"];
    let private = [INTRANET, &proxy, &format!("[::ffff:{proxy}]"), "wiki.internal"];
    for host in unlisted.iter().chain(&private) {
        assert_eq!(fetch(laptop, &format!("{host}:8080")), None, "{host}");
    }
    let explained = why();
    for part in ["(HTTP 403)", "the proxy's address", "proxy_names = [\"packages.example\"]"] {
        assert!(explained.contains(part), "no `{part}` in {explained}");
    }

    // The operator lets the proxy resolve one name.
    fleet.kill("n1");
    let mut config = OpenOptions::new().append(true).open(dir.join("data/n1.toml")).unwrap();
    config.write_all(b"[egress]\nproxy_names = [\"packages.example\"]\n").unwrap();
    fleet.start_node_agent("n1");
    let body = wait_for("the listed name", BOOT, || fetch(laptop, "packages.example:8080"));
    assert_eq!(body, proxy);
    assert_eq!(fetch(laptop, "packages.example"), Some(proxy.clone()));
    for host in ["wiki.example", INTRANET, &proxy] {
        assert_eq!(fetch(laptop, host), None, "{host}");
    }
    assert_eq!(fetch(laptop, "wiki.example:8080"), None);
    let requests = read_to_string(dir.join("tinyproxy.out")).unwrap();
    assert!(requests.contains("CONNECT packages.example:8080"), "{requests}");
    for host in ["wiki", "alias", INTRANET, &proxy, "["] {
        assert!(!requests.contains(&format!("CONNECT {host}")), "{host}: {requests}");
        assert!(!requests.contains(&format!("GET http://{host}")), "{host}: {requests}");
    }

    // A daemon that was started with an outdated proxy takes the next command's.
    laptop.process(&["tow daemon"]).kill();
    wait_for("the daemon to exit", SHORT, || laptop.find(&["tow daemon"]).is_none().then_some(()));
    let mut outdated = laptop.tow_command(&dir, ["daemon"]);
    outdated.env("HTTPS_PROXY", format!("{proxy}:1")).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut daemon = Server(outdated.spawn().unwrap());
    // It prints a status once it listens.
    daemon.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    assert_eq!(fetch(laptop, "packages.example:8080"), Some(proxy.clone()));

    // A wrong password is reported, and no password is shown anywhere.
    let token = dir.join("fleet.token").display().to_string();
    let login = ["login", "--name", "other", "--token-file", &token, &fleet.endpoint("m1")];
    let mut login = laptop.tow_command(&dir, login);
    login.env("HTTPS_PROXY", format!("http://alice:{PASSWORD}2@{proxy}:3128"));
    let error = Running::start(&mut login, None).finish(SHORT).err();
    assert!(error.contains(&format!("proxy {proxy}:3128 rejected the credentials")), "{error}");
    let variables = laptop.tow(["exec", "--no-sync", "box", "--", "busybox", "env"]).finish(SHORT);
    for text in [error, explained, laptop.logs(), variables.ok().out()] {
        assert!(!text.contains(PASSWORD), "{text}");
    }
}

#[test]
fn direct_routes_keep_working_with_a_proxy_that_cannot_serve_them() {
    let hosts = ["laptop", "m1", "m2", "n1", "n2", "proxy", "web"];
    let (lan, mut laptop, image) = match (Lan::new(&hosts), Cluster::prepare(), Busybox::find()) {
        (Ok(lan), Ok(laptop), Ok(image)) => (lan, laptop.without_vms(), image),
        (Err(why), ..) | (_, Err(why), _) | (.., Err(why)) => skipped!("{why}"),
    };
    serve_web(&lan, "web", 8080);
    let web = format!("{}:8080", lan.address("web"));
    let nodes = ["n1", "n2"].map(|node| lan.address(node).to_owned());
    // Nothing listens there.
    laptop.set("HTTPS_PROXY", &format!("http://{}:3128", lan.address("proxy")));
    let fleet = Fleet::on_given_lan(lan, laptop, &["m1", "m2"], &["n1", "n2"]);
    image.import(&fleet.laptop);
    ["n1", "n2"].into_iter().for_each(|node| fleet.until_has_image(node));
    create_box(&fleet.laptop);
    assert!(fetch(&fleet.laptop, &web).is_some_and(|client| nodes.contains(&client)));
}
