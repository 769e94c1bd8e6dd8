//! Bodies as JSON, with the feature `json`.

use serde::{Deserialize, Serialize};

use crate::{Job, Message, Received, Seen};

impl Message {
    /// A message whose body is `value` as JSON. Needs the feature `json`.
    ///
    /// Fails if JSON cannot represent the value, such as a map whose keys are lists.
    ///
    /// ```
    /// # use swarmmq_client::{Message, SubscribeOptions};
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct Order {
    ///     apples: u32,
    /// }
    ///
    /// # swarmmq_testing::doctest(async |client| {
    /// # let producer = client.producer(Default::default());
    /// # let mut consumer = client.subscribe("shop.orders", SubscribeOptions::default()).await?;
    /// producer.send(Message::json("shop.orders", &Order { apples: 2 })?).await?;
    ///
    /// let received = consumer.next().await.unwrap()?;
    /// assert_eq!(received.body, r#"{"apples":2}"#);
    /// assert_eq!(received.json::<Order>()?.apples, 2);
    /// # Ok(()) });
    /// ```
    pub fn json<T: Serialize + ?Sized>(
        address: impl Into<String>,
        value: &T,
    ) -> serde_json::Result<Self> {
        Ok(Self::new(address, serde_json::to_vec(value)?))
    }
}

impl Received {
    /// Parses the body as JSON. Needs the feature `json`. An error may quote the body.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_slice(&self.body)
    }
}

impl Job {
    /// Parses the body as JSON. Needs the feature `json`. An error may quote the body.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_slice(&self.body)
    }
}

impl Seen {
    /// Parses the body as JSON. Needs the feature `json`. An error may quote the body.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> serde_json::Result<T> {
        serde_json::from_slice(&self.body)
    }
}
