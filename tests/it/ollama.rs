//! The unmodified `ollama` client from PyPI against a node with two models. It is installed as in `http_client`.

use coel_testnet::cluster::mesh::Mesh;

use crate::http_client::{python_with, run_script};
use crate::support::{Copy, MODEL, coel_at, fixture, launcher, spec, turn};

const CLIENT: &str = "ollama==0.6.5";

#[tokio::test]
async fn the_unmodified_client_works_with_two_models() {
    let Some(python) = python_with(&CLIENT.replace("==", "-"), &[CLIENT]).await else { return };
    let _turn = turn().await;
    let mut roomy = spec("a");
    roomy.memory_bytes *= 4;
    let mut mesh = Mesh::new(launcher()).unwrap();
    let node = mesh.create(roomy).await.unwrap();
    let (data, api) = (node.data(), node.api().unwrap());
    // The script tells the two models apart by their context lengths.
    let short = Copy::new();
    short.edit("config.json", |config| config["max_position_embeddings"] = 256.into());
    for (folder, name) in [(fixture(), MODEL), (short.dir(), "short")] {
        coel_at(&data, ["model", "import", folder.to_str().unwrap(), "--name", name]).await.printed();
        coel_at(&data, ["model", "load", name]).await.printed();
    }
    coel_at(&data, ["model", "alias", "llama3:8b", "short"]).await.printed();
    match run_script(&python, "ollama_client.py", &[&api, MODEL, "short", "llama3:8b"]).await {
        Ok(transcript) => println!("{transcript}"),
        Err(reason) => panic!("{reason}\n{}", node.tail()),
    }
}
