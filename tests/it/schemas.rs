//! Tests JSON schemas and grammars on a model that is split into stages, where the last stage samples.

use std::fs;

use coel_store::{Precision, Split};
use coel_testnet::Shares;
use coel_testnet::cluster::stages::{Goal, spec};
use serde_json::{Value, json};

use crate::support::{Copy, QUESTION, post, turn};

/// The bundled model's `<|im_end|>`.
const END: &str = "2";

#[tokio::test]
#[ignore = "slow; run by .ci/full slow"]
async fn structured_output_holds_through_stages() {
    let _turn = turn().await;
    let copy = Copy::new();
    let template = copy.dir().join("chat_template.jinja");
    let opening = "{% if opens_reasoning %}<think>\n{% endif %}";
    fs::write(&template, fs::read_to_string(&template).unwrap() + opening).unwrap();
    let shares = Shares::of(&copy.dir(), Precision::Exact, 1024).unwrap();
    let nodes = ["a", "b"].map(|name| spec(name, shares.stage(2), &shares));
    let (mesh, _) = crate::stages::mesh(&copy.dir(), Split::Layers, nodes.into(), Goal::STAGED.at_once()).await;
    let url = format!("{}/v1/chat/completions", mesh.nodes()[0].api().unwrap());
    let chat = async |fields: &[&Value]| {
        let mut body = json!({"messages": [{"role": "user", "content": QUESTION}], "temperature": 0, "max_tokens": 24});
        fields.iter().for_each(|more| body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone()));
        post(&url, body.to_string()).await
    };

    let grammar = json!({"grammar": "root ::= \"(\" word \")\" | word \"s\"\nword ::= [a-z]{2}"});
    let (_, reply) = chat(&[&grammar]).await;
    let content = reply["choices"][0]["message"]["content"].as_str().unwrap_or_default();
    assert!(matches!(content.as_bytes(), [b'(', _, _, b')'] | [b'a'..=b'z', _, b's']), "{reply}");
    let (status, reply) = chat(&[&json!({"grammar": "root ::= a\na ::= b"})]).await;
    assert_eq!((status, &reply["error"]["param"]), (400, &json!("grammar")));
    assert!(reply["error"]["message"].as_str().unwrap().contains("line 2"), "{reply}");

    let set = json!({"guided_json": {"type": "array", "items": {"const": 1}, "uniqueItems": true, "minItems": 2, "maxItems": 2}});
    let (_, reply) = chat(&[&set]).await;
    assert_eq!(reply["choices"][0]["message"]["content"], "[1, 1]");
    assert_eq!(reply["coel"]["ignored"], json!(["schema.uniqueItems (not enforced)"]));
    let (status, reply) = chat(&[&json!({"guided_json": {"type": "integer", "minimum": 2, "maximum": 1}})]).await;
    assert!(status == 400 && reply["error"]["message"].as_str().unwrap().contains("minimum (2)"), "{reply}");

    let hasty = json!({"chat_template_kwargs": {"opens_reasoning": true}, "logit_bias": {END: 100}, "stop": [" "]});
    assert_eq!(chat(&[&hasty]).await.1["choices"][0]["finish_reason"], "stop");
    let call = json!({"tools": [{"type": "function", "function": {"name": "f"}}], "tool_choice": "required"});
    for form in [grammar, set, call, json!({"guided_regex": "a+"}), json!({"guided_choice": ["yes"]})] {
        let (_, reply) = chat(&[&hasty, &form]).await;
        let choice = &reply["choices"][0];
        assert!(choice["finish_reason"] == "length" && choice["message"]["reasoning_content"].is_string(), "{reply}");
    }
}
