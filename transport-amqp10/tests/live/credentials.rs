//! Credentials that change while a transport runs, over both protocols.

use std::{
    env, fs,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use postrider_core::{Env, Transport};
use postrider_patterns::{Service, ServiceHealth, ServiceMonitor};
use postrider_testkit::{rabbitmq::Management, wait::eventually, world::TIMEOUT};
use postrider_transport_amqp10::{Credentials, Options};

use crate::hosts::{connect, node, on_both_protocols, restored};

fn management() -> Management {
    Management::new(&env::var("POSTRIDER_AMQP_MANAGEMENT_URL").unwrap())
}

/// Its password is its name.
async fn new_user() -> String {
    let user = format!("test-credentials-{}", Env::system().new_id());
    management().make_user(&user).await.unwrap();
    user
}

async fn until(monitor: &ServiceMonitor, is: impl Fn(&ServiceHealth) -> bool) -> ServiceHealth {
    eventually(|| monitor.health(), is).await
}

fn fails_with(cause: &str) -> impl Fn(&ServiceHealth) -> bool {
    move |health| health.connect_error.as_ref().is_some_and(|error| error.contains(cause))
}

/// Kubernetes replaces a link to the folder with the files of a secret.
#[cfg(unix)]
#[tokio::test]
async fn a_service_is_not_live_while_its_files_are_wrong() {
    on_both_protocols(async |scheme| {
        let (old, new, node) = (new_user().await, new_user().await, node().await);
        let folder = tempfile::tempdir().unwrap();
        let current = folder.path().join("current");
        let save = |user: &str| {
            let (files, link) = (folder.path().join(user), folder.path().join("link"));
            fs::create_dir(&files).unwrap();
            fs::write(files.join("user"), format!("{user}\n")).unwrap();
            fs::write(files.join("password"), format!("\u{feff}{user}\r\n")).unwrap();
            std::os::unix::fs::symlink(files, &link).unwrap();
            fs::rename(link, &current).unwrap();
        };
        save(&old);
        let (address, files) = (node.address(), current.display());
        let url = format!(
            "{scheme}://{address}?user_file={files}/user&password_file={files}/password&refusal_timeout=0"
        );
        let transport: Arc<dyn Transport> = Arc::new(connect(&url, Options::default()).await.unwrap());
        let service = Service::new("credentials", &transport).start().await.unwrap();
        let monitor = service.monitor();

        node.refuse();
        node.cut();
        let health = until(&monitor, |health| health.connect_error.is_some()).await;
        assert!(health.is_live() && !health.is_ready(), "an outage: {health:?}");

        management().remove_user(&old).await.unwrap();
        node.heal();
        let health = until(&monitor, |health| !health.is_live()).await;
        assert!(fails_with("PLAIN")(&health), "{health:?}");

        fs::remove_file(&current).unwrap();
        assert!(!until(&monitor, fails_with("password_file")).await.is_live());

        save(&new);
        let health = until(&monitor, ServiceHealth::is_ready).await;
        assert!(health.is_live() && health.connect_error.is_none(), "{health:?}");
        assert_eq!(health.node, Some(address.to_string()));
        management().remove_user(&new).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_service_is_not_live_without_access_to_its_virtual_host() {
    on_both_protocols(async |scheme| {
        let (user, stranger, node) = (new_user().await, new_user().await, node().await);
        management().make_virtual_host(&user).await.unwrap();
        management().permit(&user, &user, true).await.unwrap();
        let current = Arc::new(Mutex::new(user.clone()));
        let options = Options::default().with_refusal_timeout(Duration::ZERO).with_credentials({
            let current = current.clone();
            move || {
                let user = current.lock().unwrap().clone();
                async move { Ok(Credentials::new(&user, &user)) }
            }
        });
        let url = format!("{scheme}://{}/{user}", node.address());
        let transport: Arc<dyn Transport> = Arc::new(connect(&url, options).await.unwrap());
        let service = Service::new("credentials", &transport).start().await.unwrap();
        let monitor = service.monitor();

        current.lock().unwrap().clone_from(&stranger);
        node.cut();
        let health = until(&monitor, |health| !health.is_live()).await;
        assert!(fails_with("access")(&health), "{health:?}");

        management().permit(&stranger, &user, true).await.unwrap();
        assert!(until(&monitor, ServiceHealth::is_ready).await.is_live());
        management().remove_virtual_host(&user).await.unwrap();
        for user in [user, stranger] {
            management().remove_user(&user).await.unwrap();
        }
    })
    .await;
}

#[tokio::test]
async fn asks_the_callback_again_after_a_refusal_or_a_failure() {
    on_both_protocols(async |scheme| {
        let (node, calls) = (node().await, Arc::new(AtomicU32::new(0)));
        let options = Options::default().with_credentials({
            let calls = calls.clone();
            move || {
                let call = calls.fetch_add(1, Ordering::Relaxed);
                async move {
                    match call {
                        0 => Ok(Credentials::password("outdated")),
                        2 => Err("the vault is sealed".into()),
                        _ => Ok(Credentials::password("guest")),
                    }
                }
            }
        });
        let url = format!("{scheme}://guest:replaced@{}", node.address());
        let transport = connect(&url, options).await.unwrap();
        assert_eq!(calls.load(Ordering::Relaxed), 2);
        let mut events = transport.events();
        node.cut();
        restored(&mut events).await;
        assert!(calls.load(Ordering::Relaxed) >= 4);
    })
    .await;
}

#[cfg(feature = "tls")]
mod certificates {
    use std::path::{Path, PathBuf};

    use postrider_transport_amqp10::Tls;

    use super::*;

    fn certificate(name: &str) -> PathBuf {
        Path::new(&env::var("POSTRIDER_AMQPS_CERTIFICATES").unwrap()).join(name)
    }

    #[tokio::test]
    async fn reads_the_files_for_each_connection() {
        on_both_protocols(async |scheme| {
            let broker = env::var("POSTRIDER_AMQPS_URL").unwrap();
            let port = broker.rsplit_once(':').unwrap().1;
            let address = format!("127.0.0.1:{port}").parse().unwrap();
            let node = postrider_testkit::proxy::FaultProxy::start(address).await.unwrap();
            let folder = tempfile::tempdir().unwrap();
            let save = |name: &str| {
                for kind in ["pem", "key"] {
                    let pem = fs::read_to_string(certificate(&format!("{name}.{kind}"))).unwrap();
                    let pem = format!("\u{feff}{}", pem.replace('\n', "\r\n"));
                    fs::write(folder.path().join(kind), pem).unwrap();
                }
            };
            save("client");
            // The certificate of the broker is valid only for the second host.
            let url = format!(
                "{scheme}s://127.0.0.1:{port},localhost:{}?auth_mechanism=external&refusal_timeout=0\
                 &ca_certificate={}&client_certificate={files}/pem&client_key={files}/key",
                node.address().port(),
                certificate("ca.pem").display(),
                files = folder.path().display(),
            );
            let transport: Arc<dyn Transport> =
                Arc::new(connect(&url, Options::default()).await.unwrap());
            let service = Service::new("credentials", &transport).start().await.unwrap();
            let monitor = service.monitor();

            save("stranger");
            node.cut();
            assert!(!until(&monitor, fails_with("rejected the client certificate")).await.is_live());
            save("client");
            assert!(until(&monitor, ServiceHealth::is_ready).await.is_live());
        })
        .await;
    }

    #[tokio::test]
    async fn gets_the_identity_from_a_callback() {
        on_both_protocols(async |scheme| {
            let tls = Tls::default()
                .with_authorities(fs::read_to_string(certificate("ca.pem")).unwrap())
                .with_identity_callback(|| async {
                    Ok((fs::read(certificate("client.pem"))?, fs::read(certificate("client.key"))?))
                });
            let broker = env::var("POSTRIDER_AMQPS_URL").unwrap();
            let host = broker.rsplit_once('@').unwrap().1;
            let url = format!("{scheme}s://{host}?auth_mechanism=external");
            let transport = connect(&url, Options::default().with_tls(tls)).await.unwrap();
            transport.close(TIMEOUT).await.unwrap();
        })
        .await;
    }
}
