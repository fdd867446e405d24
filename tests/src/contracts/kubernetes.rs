//! The contract of the Kubernetes API server. It uses a Secret and a Node named `contract`, and
//! deletes both.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{Send, expect};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const MERGE: &str = "merge-patch+json";
const APPLY: &str = "apply-patch+yaml";

pub fn check(send: Send<'_>) -> Result<()> {
    check_secret(send)?;
    check_node(send)
}

fn check_secret(send: Send<'_>) -> Result<()> {
    let call = |status, method: &str, query: &str, media_type, body: &Value| {
        expect(
            send,
            status,
            &format!("{method} {SECRETS}/contract{query}"),
            media_type,
            body,
        )
    };
    let get = |status| call(status, "GET", "", "json", &Value::Null);
    let apply = |status, metadata: Value| {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
        call(
            status,
            "PATCH",
            "?fieldManager=contract&force=true",
            APPLY,
            &secret,
        )
    };
    let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
    ensure!(get(404)?["code"] == 404);
    call(404, "PATCH", "", MERGE, &json!({}))?;

    // A server-side apply creates the object, and later keeps the fields of other writers.
    let created = apply(201, json!({"name": "contract"}))?;
    let uid = &created["metadata"]["uid"];
    let write = json!({"metadata": {"uid": uid, "resourceVersion": version(&created)}, "data": {"a": "YQ=="}});
    call(200, "PATCH", "", MERGE, &write)?;
    let labelled = apply(
        200,
        json!({"name": "contract", "uid": uid, "labels": {"a": "b"}}),
    )?;
    ensure!(labelled["data"]["a"] == "YQ==", "{labelled}");

    // An outdated write fails. A dry run and a write without a change keep the resource version.
    call(409, "PATCH", "", MERGE, &write)?;
    call(409, "PUT", "", "json", &created)?;
    call(200, "PUT", "", "json", &labelled)?;
    let mut changed = labelled.clone();
    changed["data"] = json!({"b": "Yg=="});
    call(200, "PUT", "?dryRun=All", "json", &changed)?;
    ensure!(get(200)? == labelled);
    ensure!(call(200, "PUT", "", "json", &changed)?["data"] == changed["data"]);

    // A UID protects a later object of the same name.
    call(
        409,
        "DELETE",
        "",
        "json",
        &json!({"preconditions": {"uid": "other"}}),
    )?;
    call(
        200,
        "DELETE",
        "",
        "json",
        &json!({"preconditions": {"uid": uid}}),
    )?;
    apply(409, json!({"name": "contract", "uid": uid}))?;
    get(404)?;

    let after = version(&created);
    let after = after.as_str().context("no resource version")?;
    let query = format!(
        "watch=true&timeoutSeconds=1&resourceVersion={after}&fieldSelector=metadata.name=contract"
    );
    let events = expect(
        send,
        200,
        &format!("GET {SECRETS}?{query}"),
        "json",
        &Value::Null,
    )?;
    let types = Value::from_iter(
        events
            .as_array()
            .into_iter()
            .flatten()
            .map(|it| it["type"].clone()),
    );
    ensure!(
        types == json!(["MODIFIED", "MODIFIED", "MODIFIED", "DELETED"]),
        "{events}"
    );

    // A client can know a resource version that a restore of etcd has discarded.
    let future =
        format!("GET {SECRETS}?resourceVersion=99999999&resourceVersionMatch=NotOlderThan");
    expect(send, 504, &future, "json", &Value::Null).map(drop)
}

fn check_node(send: Send<'_>) -> Result<()> {
    let patch = |status, path: &str, media_type, body| {
        expect(
            send,
            status,
            &format!("PATCH /api/v1/nodes/contract{path}"),
            media_type,
            &body,
        )
    };
    let count = |query: &str| {
        let list = expect(
            send,
            200,
            &format!("GET /api/v1/nodes?{query}"),
            "json",
            &Value::Null,
        )?;
        Ok::<_, anyhow::Error>(list["items"].as_array().context("no items")?.len())
    };
    let node = json!({"metadata": {"name": "contract", "labels": {"kept": ""}}});
    expect(send, 201, "POST /api/v1/nodes", "json", &node)?;
    expect(send, 409, "POST /api/v1/nodes", "json", &node)?;

    patch(
        422,
        "",
        MERGE,
        json!({"metadata": {"uid": "other", "labels": {"a": "b"}}}),
    )?;
    patch(200, "", MERGE, json!({"metadata": {"labels": {"a": "b"}}}))?;
    ensure!((count("labelSelector=a=b")?, count("labelSelector=a=c")?) == (1, 0));
    patch(200, "", MERGE, json!({"metadata": {"labels": {"a": null}}}))?;
    ensure!((count("labelSelector=kept")?, count("labelSelector=a")?) == (1, 0));
    ensure!(count("fieldSelector=metadata.name=contract")? == 1);

    // A strategic patch changes only the conditions that it names.
    let mut conditions = Vec::new();
    for (kind, status) in [("A", "True"), ("B", "True"), ("A", "False")] {
        let body = json!({"status": {"conditions": [{"type": kind, "status": status}]}});
        let patched = patch(200, "/status", "strategic-merge-patch+json", body)?;
        conditions = serde_json::from_value::<Vec<Value>>(patched["status"]["conditions"].clone())?;
    }
    let has = |kind, status| {
        conditions
            .iter()
            .any(|it| it["type"] == kind && it["status"] == status)
    };
    ensure!(
        has("A", "False") && has("B", "True") && !has("A", "True"),
        "{conditions:?}"
    );
    expect(
        send,
        200,
        "DELETE /api/v1/nodes/contract",
        "json",
        &json!({}),
    )
    .map(drop)
}
