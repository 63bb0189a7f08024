//! What belongs to a load test, and the checks that keep it away from real work.
//!
//! A load test has a random name such as `load-test-3fa94c1e`. That name starts the names of its
//! namespaces and members, and is the tag of its runs and a label of its workers. Its namespaces
//! also have a fixed description, so that a user's namespace is never taken for one of them.

use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;

use super::admin::{Admin, open_run_count};

/// The key of the label that simulated workers have and that their steps require.
pub const LABEL: &str = "load-test";
const DESCRIPTION: &str = "Created by Dagmar's load test. Its results are simulated.";
const TOKEN_SECONDS: i64 = 7 * 24 * 3_600;

pub struct TestScope {
    pub name: String,
    /// Never empty, because a token for no namespace would be valid in all of them.
    namespaces: Vec<Namespace>,
}

impl TestScope {
    pub fn generate(namespace_count: u32) -> Result<TestScope, Error> {
        let id = getrandom::u32().map_err(|error| {
            Error::new(Code::Internal, format!("cannot get random bytes: {error}"))
        })?;
        let name = format!("{LABEL}-{id:08x}");
        let namespaces = (1..=namespace_count.max(1))
            .map(|number| Namespace::parse(&format!("{name}-{number}")))
            .collect::<Result<_, _>>()?;
        Ok(TestScope { name, namespaces })
    }

    /// The load tests that have namespaces in the cluster.
    pub async fn find_all(admin: &Admin) -> Result<Vec<TestScope>, Error> {
        let mut found: Vec<TestScope> = Vec::new();
        for summary in admin.namespaces().await? {
            let Some(name) = owning_test(&summary) else {
                continue;
            };
            let namespace = Namespace::parse(&summary.name)?;
            match found.iter_mut().find(|scope| scope.name == name) {
                Some(scope) => scope.namespaces.push(namespace),
                None => found.push(TestScope {
                    name: name.to_owned(),
                    namespaces: vec![namespace],
                }),
            }
        }
        Ok(found)
    }

    pub fn namespaces(&self) -> &[Namespace] {
        &self.namespaces
    }

    /// Divides numbered things, such as runs, evenly among the namespaces.
    pub fn namespace_for(&self, number: usize) -> &Namespace {
        &self.namespaces[number % self.namespaces.len()]
    }

    pub fn owns(&self, namespace: &v1::NamespaceSummary) -> bool {
        owning_test(namespace) == Some(&self.name)
    }

    pub fn label(&self) -> (String, String) {
        (LABEL.to_owned(), self.name.clone())
    }

    pub async fn create_namespaces(&self, admin: &Admin) -> Result<(), Error> {
        for namespace in &self.namespaces {
            let request = v1::CreateNamespaceRequest {
                name: namespace.to_string(),
                settings: Some(v1::NamespaceChanges {
                    description: Some(DESCRIPTION.to_owned()),
                    ..Default::default()
                }),
            };
            admin.create_namespace(request).await?;
        }
        Ok(())
    }

    /// Asks for a token that is valid only in this test's namespaces. The coordinators therefore
    /// give a simulated worker no other steps, whatever it asks for.
    pub fn token_request(&self, role: v1::Role, member: &str) -> v1::CreateTokenRequest {
        let mut request = v1::CreateTokenRequest {
            role: role.into(),
            name: format!("{}-{member}", self.name),
            namespaces: self.namespaces.iter().map(Namespace::to_string).collect(),
            reuse: true,
            ..Default::default()
        };
        request.ttl.get_or_insert_default().seconds = TOKEN_SECONDS;
        request
    }
}

/// The name of the load test that has created a namespace, if one has.
fn owning_test(namespace: &v1::NamespaceSummary) -> Option<&str> {
    let (name, _number) = namespace.name.rsplit_once('-')?;
    (name.starts_with(LABEL) && namespace.description == DESCRIPTION).then_some(name)
}

/// Fails if the cluster has open runs or deployed pipelines. Other load tests do not count, so that
/// several machines can load one cluster.
pub async fn refuse_other_work(admin: &Admin) -> Result<(), Error> {
    for summary in admin.namespaces().await? {
        if owning_test(&summary).is_some() {
            continue;
        }
        let namespace = Namespace::parse(&summary.name)?;
        if open_run_count(&summary) > 0 {
            return Err(other_work_error(&namespace, "open runs"));
        }

        let request = v1::ListPipelinesRequest {
            page_size: 1,
            ..Default::default()
        };
        let deployed = admin.within(&namespace).list_pipelines(request).await?;
        if !deployed.pipelines.is_empty() {
            return Err(other_work_error(&namespace, "deployed pipelines"));
        }
    }
    Ok(())
}

pub fn other_work_error(namespace: &Namespace, work: &str) -> Error {
    let message = format!("this cluster has other work: {work} in the namespace `{namespace}`");
    Error::new(Code::Busy, message)
        .with_detail("a load test can overload the coordinators, so it needs a cluster of its own")
        .with_help("start a scratch cluster, and name it with --on")
}
