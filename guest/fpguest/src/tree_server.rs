//! `fpguest tree`: answers the requests of `fpagent diff` and `fpagent apply` until its input ends.

use std::io::{self, Read as _, Write as _};

use tree::{LENGTH, Question, Reply, Request, Tree};

use crate::survey::Survey;

/// Where a VM remembers what was applied to it. `fpagent diff` leaves this directory out.
const APPLIED: &str = "/var/lib/forkypig/applied";

pub fn serve(words: &[String]) -> io::Result<()> {
    if words != [tree::PROTOCOL] {
        return Err(io::Error::other(
            "the client and the cluster have different releases: install the client of the cluster's release",
        ));
    }

    let mut tree = Tree::of_guest(APPLIED.into());
    let mut survey = None;
    let mut input = io::stdin().lock();
    let mut length = [0; LENGTH];
    while input.read(&mut length[..1])? == 1 {
        input.read_exact(&mut length[1..])?;
        let mut request = vec![0; u32::from_le_bytes(length) as usize];
        input.read_exact(&mut request)?;

        let reply = match tree::decode(&request)? {
            Request::Survey(question) => answer(&mut survey, &question)
                .unwrap_or_else(|error| Reply::Failed(error.to_string())),
            request => tree.answer(request),
        };
        let mut output = io::stdout().lock();
        output.write_all(&tree::encode(&reply)?)?;
        output.flush()?;
    }
    Ok(())
}

fn answer(survey: &mut Option<Survey>, question: &Question) -> io::Result<Reply> {
    let survey = match survey {
        Some(survey) => survey,
        None => survey.insert(Survey::begin()?),
    };
    let mut records = Vec::new();
    survey.answer(question, &mut records)?;
    Ok(Reply::Bytes(records.into()))
}
