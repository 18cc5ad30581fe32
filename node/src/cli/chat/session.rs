//! A chat's model, settings and messages, and the files in which `/save` keeps them.

use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use coel_api::http::check_sampling;
use coel_os::access::{Open, create_private_folder, open_private};
use coel_os::durable;
use coel_weights::input::{self, fault};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::runtime::check_owner;

/// The folder of saved chats, in the data folder.
const FOLDER: &str = "chats";
const NAME_BYTES_MAX: usize = 128;

/// The model or adapter to chat with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ChosenModel {
    /// The `model` field of requests. `None` selects the mesh's default model.
    pub id: Option<String>,
    /// Its name in messages to the user.
    pub name: String,
    /// The model's name in the mesh, without an adapter.
    pub base: Option<String>,
    pub adapter: Option<String>,
}

/// Everything that decides a chat's next request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Session {
    pub model: ChosenModel,
    pub system: Option<String>,
    /// Fields of the request, such as `temperature`.
    pub parameters: Map<String, Value>,
    pub messages: Vec<Value>,
}

impl Session {
    /// The body of the next request, without its messages.
    pub fn request(&self) -> Value {
        let mut request = json!({ "temperature": 0.0 });
        for (name, value) in &self.parameters {
            request[name] = value.clone();
        }
        request["stream"] = true.into();
        request["stream_options"] = json!({ "include_usage": true, "include_progress": true });
        if let Some(id) = &self.model.id {
            request["model"] = id.as_str().into();
        }
        request
    }

    /// The messages of the next request.
    pub fn prompt(&self) -> Vec<Value> {
        let system = self.system.iter().map(|text| json!({ "role": "system", "content": text }));
        system.chain(self.messages.iter().cloned()).collect()
    }

    /// Writes the session to a file that only its owner can read, and returns that file.
    pub fn save(&self, data: &Path, name: &str) -> anyhow::Result<PathBuf> {
        let Some(path) = path(data, name) else {
            bail!("'{name}' cannot name a chat; use letters, digits, '.', '-' and '_'");
        };
        check_owner(data)?;
        let write = || -> io::Result<()> {
            create_private_folder(&data.join(FOLDER))?;
            let partial = path.with_extension("partial");
            // An interrupted save may have left it.
            let _ = std::fs::remove_file(&partial);
            let mut file = open_private(&partial, Open::Append)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            durable::sync(&file)?;
            drop(file);
            durable::rename(partial, &path)
        };
        write().map_err(|error| anyhow!(fault::explain(&path, &error)))?;
        Ok(path)
    }

    /// The session that was saved under this name, if there is one.
    pub fn load(data: &Path, name: &str) -> anyhow::Result<Option<Self>> {
        let Some(path) = path(data, name) else { return Ok(None) };
        let bytes = match std::fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => bail!(fault::explain(&path, &error)),
        };
        let damaged = |why: &dyn std::fmt::Display| anyhow!("{} is not a saved chat: {why}", path.display());
        let session: Self = input::json::parse(&bytes).map_err(|error| damaged(&error))?;
        if !session.messages.iter().all(is_message) {
            return Err(damaged(&"a message is malformed"));
        }
        check_sampling(session.request()).map_err(|error| anyhow!("{}: {error}", path.display()))?;
        Ok(Some(session))
    }
}

fn is_message(message: &Value) -> bool {
    let parts = message["content"].as_array();
    message["role"].is_string() && parts.is_none_or(|parts| parts.iter().all(Value::is_object))
}

/// The file of a saved chat. `None` for a name that is not a plain file name.
fn path(data: &Path, name: &str) -> Option<PathBuf> {
    let is_plain = name.starts_with(char::is_alphanumeric)
        && name.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_'))
        && name.len() <= NAME_BYTES_MAX
        && !coel_os::path::is_reserved(name);
    is_plain.then(|| data.join(FOLDER).join(format!("{name}.json")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session() -> Session {
        Session {
            model: ChosenModel { id: Some("ab".into()), name: "tiny".into(), base: Some("tiny".into()), adapter: None },
            system: Some("Be brief.".into()),
            parameters: Map::from_iter([("temperature".into(), json!(0.5))]),
            messages: vec![json!({ "role": "user", "content": "Hi" })],
        }
    }

    #[test]
    fn a_request_has_the_settings_and_starts_with_the_system_message() {
        let request = session().request();
        assert_eq!((&request["model"], &request["temperature"]), (&json!("ab"), &json!(0.5)));
        assert_eq!(session().prompt()[0], json!({ "role": "system", "content": "Be brief." }));
    }

    #[test]
    fn a_chat_is_saved_under_a_plain_name_only() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        session().save(data, "trip.v2").unwrap();
        let shorter = Session { messages: Vec::new(), ..session() };
        let file = shorter.save(data, "trip.v2").unwrap();
        assert_eq!(Session::load(data, "trip.v2").unwrap(), Some(shorter));
        for name in ["../node", "org/name", ".hidden", "two words"] {
            assert!(session().save(data, name).is_err(), "{name}");
            assert_eq!(Session::load(data, name).unwrap(), None);
        }
        let marked = format!("\u{feff}{}", json!(session()));
        std::fs::write(&file, &marked).unwrap();
        assert_eq!(Session::load(data, "trip.v2").unwrap(), Some(session()));
        std::fs::write(&file, marked.replace("0.5", "5")).unwrap();
        assert!(Session::load(data, "trip.v2").unwrap_err().to_string().contains("from 0 to 2"));
        std::fs::write(file, "{").unwrap();
        assert!(Session::load(data, "trip.v2").unwrap_err().to_string().contains("trip.v2.json is not a saved chat"));
    }
}
