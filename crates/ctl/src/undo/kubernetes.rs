//! `undelete --kubernetes`: plans to bring back a namespace or a definition, with its objects.

use castd_archive::kubernetes::{Incident, Subject, Warning};
use castd_common::cli::Failure;
use serde_json::json;

use super::args::Undelete;
use super::plan_text::Layout;
use super::undelete::wait_for_revision;
use super::writer::Writer;
use super::{Console, Global, Servers, check_revision, connect_to, failure};

pub(super) async fn run(
    global: &Global,
    console: &Console,
    options: &Undelete,
    subject: &Subject,
) -> Result<(), Failure> {
    let revision = options.rev.map(check_revision).transpose()?;
    let (registry, servers) = (&options.writing.registry(), &Servers::new(global).await?);
    let (cluster, range) = (connect_to(global, servers.clone())?, registry.range());
    let mut archive = options.keys.open_archive(console).await?;
    if let Some(opened) = archive {
        let id = cluster.header(&range).await.map_err(failure)?.cluster_id;
        if opened.chains().iter().any(|chain| chain.id.cluster != id) {
            let text =
                format!("the archive belongs to another cluster than {id:x}: check --endpoints");
            return Err(Failure::new(1, text));
        }
        let oldest = cluster.oldest_revision(&range).await.map_err(|it| failure(it.into()))?;
        archive = Some(wait_for_revision(opened, oldest - 1, &options.keys, console).await?);
    }
    let search =
        Incident::find(&cluster, archive, registry.clone(), subject.clone(), revision, console);
    let incident = search.await.map_err(failure)?;
    let (mut plan, warnings) = incident.plan(&cluster).await.map_err(failure)?;
    let has_unknown_key = warnings.iter().any(|it| matches!(it, Warning::UnknownEncryption(_)));
    let revision = incident.past.revision;
    let writer = Writer {
        console,
        servers,
        options: &options.writing,
        layout: Layout::Kinds(registry),
        title: format!("Plan to bring back {subject} as of revision {revision}:"),
        fields: json!({ "to_revision": revision }),
        repeat_flags: format!("--rev {revision}"),
        undo_revision: incident.current.revision,
        idle_reason: "",
        warnings: warnings.iter().map(Warning::to_string).collect(),
        obstacle: (has_unknown_key && !options.allow_unknown_encryption).then_some(
            "an encryption key may be retired\nHint: check that the --encryption-provider-config of each API \
             server has the key, and add --allow-unknown-encryption",
        ),
    };
    writer.run(&mut plan).await
}
