//! Writes the leader's Secrets. An admission webhook can refuse or delay these writes, so they have
//! their own loops, for which the renewal of the Lease never waits.

use anyhow::Result;
use overlay_api::status::{Problem, Severity};
use overlay_managers::saved::SaveError;
use overlay_primitives::diagnostic::{Message, ProblemCode};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::sleep};

use super::join_secret::{JoinSecret, JoinSecretStore};
use crate::{POLL_INTERVAL, ProblemError, context::Context, kube_api::request::exemption};

#[derive(Default)]
pub(super) struct SecretWrites {
    /// The content that the join Secret lacks.
    join_secret: Mutex<Option<JoinSecret>>,
    join_secret_requested: Notify,
    save_requested: Notify,
}

impl SecretWrites {
    /// `None` means that this node has nothing to write.
    pub fn request_join_secret(&self, content: Option<JoinSecret>) {
        *self.join_secret.lock() = content;
        self.join_secret_requested.notify_one();
    }

    pub fn request_save(&self) {
        self.save_requested.notify_one();
    }

    pub async fn write_join_secrets(&self, store: &JoinSecretStore) {
        loop {
            self.join_secret_requested.notified().await;
            let content = self.join_secret.lock().clone();
            let result = match content {
                Some(content) => store.write_join_secret(&content).await.map(drop),
                None => Ok(()),
            };
            store.context.report("join secret", result);
        }
    }

    pub async fn save_states(&self, context: &Context) {
        loop {
            self.save_requested.notified().await;
            context.report("saved state", save_state(context).await);
        }
    }
}

async fn save_state(context: &Context) -> Result<()> {
    let Some(manager) = context.agent.manager().filter(|_| context.is_leader()) else {
        return Ok(());
    };
    // Slow writes must not keep a stopped manager's files open.
    let deposed = async {
        while manager.is_leader() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let saved = tokio::select! {
        saved = manager.save_state(context.agent.save_mode(&manager)) => saved,
        () = deposed => Ok(()),
    };
    // A delay has no remedy of its own, because the API server gives no reason for it.
    let remedy = |cause: &Message| match cause.remedy() {
        "" => {
            let exemption = exemption(context.client.default_namespace());
            format!("if a webhook covers Secrets, {exemption}")
        }
        remedy => remedy.to_owned(),
    };
    let (severity, message) = match saved {
        // The next pass repeats the write.
        Ok(()) | Err(SaveError::Conflict) => return Ok(()),
        Err(SaveError::Deferred(cause)) => {
            let text = format!("{}, so the leader saves it later", cause.description());
            (
                Severity::Warning,
                Message::from(text).with_remedy(remedy(&cause)),
            )
        }
        Err(error @ (SaveError::Denied(_) | SaveError::TooLarge(_))) => {
            (Severity::Warning, Message::from_display(&error))
        }
        Err(SaveError::Unavailable(cause)) => {
            let text = format!(
                "no Node joins or gets more addresses: {}",
                cause.description()
            );
            (
                Severity::Error,
                Message::from(text).with_remedy(remedy(&cause)),
            )
        }
        Err(error) => (Severity::Error, Message::from_display(&error)),
    };
    let problem = Problem::of(ProblemCode::KUBERNETES_STATE_UNSAVED, message);
    Err(ProblemError(problem.with_severity(severity)).into())
}
