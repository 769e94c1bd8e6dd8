//! Listing dead letters, and opening them.

use swarmmq_client::{AddressOptions, DeadLetterFilter};

use super::{JOBS, cluster_with, next, subscribe};

/// Found bug: `dlq show` left out the newest dead letter once a later one had gone.
#[tokio::test(start_paused = true)]
async fn a_dead_letter_opens_whichever_of_its_neighbours_are_gone() {
    let bodies = ["a", "b", "c"];
    for gone in bodies {
        let (_cluster, client) = cluster_with(AddressOptions::default(), &bodies).await;
        let mut consumer = subscribe(&client).await;
        for reason in bodies {
            next(&mut consumer).await.dead_letter(&format!("not {reason}")).await.unwrap();
        }
        let mut letters = client.dead_letters(JOBS, DeadLetterFilter::default()).await.unwrap();
        let letters = letters.next_page().await.unwrap().unwrap();
        let filter = DeadLetterFilter::default().reason(format!("not {gone}"));
        let mut purge = client.purge_dead_letters(JOBS, filter).await.unwrap();
        assert_eq!(purge.step(1).await.unwrap(), Some(1));
        for (letter, body) in letters.iter().zip(bodies) {
            let opened = client.open_dead_letter(JOBS, letter).await.unwrap();
            assert_eq!(opened.map(|it| it.body), (body != gone).then(|| body.into()));
        }
    }
}
