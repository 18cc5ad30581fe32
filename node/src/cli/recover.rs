//! `coel recover`: continues a mesh from one member's log after its voters are lost.

use std::io::Write;
use std::path::Path;

use coel_base::text::stdout;
use coel_store::{LogEnd, MeshState, NodeId, Recovery, drop_ballast, make_data_private};

use super::Failure;
use crate::config::stored_formats;
use crate::mesh::membership::readmission::Readmitted;
use crate::mesh::membership::{identity, orphan, removal};
use crate::runtime;
use crate::util::ids;

/// Describes the recovery of the mesh in the data folder `data`, and applies it if `yes`.
pub async fn recover(data: &Path, yes: bool) -> Result<(), Failure> {
    stored_formats::check(data)?;
    // Fails if a node is running on the folder.
    let _lock = runtime::lock(data)?;
    drop_ballast(data);
    let recovery = Recovery::open(data).await?;
    let node = recovery.node();
    let mut out = stdout();
    writeln!(out, "{}", description(recovery.state(), node, recovery.last()))?;
    if !yes {
        writeln!(out, "Nothing was changed. Run it again with --yes to apply this.")?;
        return Ok(());
    }
    stored_formats::record(data)?;
    make_data_private(data);
    let identity = identity::load_or_create(&data.join("identity.key"))?;
    // Clear any pending readmission, or the node would resume with the id that the former mesh gave it.
    Readmitted::done(data)?;
    let mesh = recovery.commit(ids::peer_key(identity.peer_id())).await?;
    orphan::unmark(data);
    removal::clear(data)?;
    writeln!(out, "This node is now the only voter of mesh {mesh}. Start it with `coel up`.")?;
    Ok(())
}

/// Describes the effects of recovering `state`.
fn description(state: &MeshState, node: NodeId, last: LogEnd) -> String {
    let others = state.members.iter().filter(|(other, _)| **other != node);
    let others: Vec<_> = others.map(|(id, member)| format!("{} (node {id})", member.name)).collect();
    let models: Vec<_> = state.registrations().map(|(_, model)| model.name.clone()).collect();
    let list = |names: &[String]| if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    format!(
        "Mesh {} continues as a new mesh, with this node (node {node}) as its only member.\n\
         Models that stay registered: {}.\n\
         Members that must rejoin, each with `coel join INVITE` on its data folder: {}.\n\
         Its log ends at term {}, entry {}. If several members are left, run this on each and recover the one with the highest\n\
         term, then the highest entry. Changes that this node has not received are lost.\n\
         Do this only if the mesh's voters are permanently lost: if they come back, there will be two separate meshes.",
        state.mesh,
        list(&models),
        list(&others),
        last.term,
        last.index,
    )
}
