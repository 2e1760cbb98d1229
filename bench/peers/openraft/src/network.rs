//! openraft's RPCs, multiplexed over one connection for each pair of replicas, so that groups share system calls.
//!
//! Appends are streams: the leader sends without waiting for responses, which openraft's default network does not.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::{Result, anyhow, ensure};
use futures_util::future::{BoxFuture, ready};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use harness::NODES;
use harness::net::{self, Input};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendResult, VoteRequest, VoteResponse,
};
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{AnyError, EmptyNode, RaftNetworkFactory, RaftNetworkV2};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc::{self, UnboundedReceiver, UnboundedSender};
use tokio::sync::{Notify, oneshot};

use crate::{Raft, Types, fail};

/// A frame's body is the number that the caller gave the call, and one of these.
#[derive(Serialize, Deserialize)]
enum Message {
    Vote(VoteRequest<Types>),
    Voted(VoteResponse<Types>),
    Append(AppendEntriesRequest<Types>),
    /// Without the hint of a conflict: no run changes its leader.
    Appended(StreamAppendResult<Types>),
    EndOfAppends,
    EndOfResults,
}

#[derive(Default)]
struct State {
    output: Vec<u8>,
    last_call: u64,
    /// This replica's calls that wait for responses.
    votes: HashMap<u64, oneshot::Sender<VoteResponse<Types>>>,
    streams: HashMap<u64, UnboundedSender<AppendResult<Types>>>,
}

/// The connection to one replica.
#[derive(Default)]
struct Link {
    state: Mutex<State>,
    has_output: Notify,
}

impl Link {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no holder panics")
    }

    fn new_call(&self) -> u64 {
        let mut state = self.state();
        state.last_call += 1;
        state.last_call
    }

    fn send(&self, group: usize, call: u64, message: Message) {
        net::frame(&mut self.state().output, group, |output| net::encode(output, &(call, message)));
        self.has_output.notify_one();
    }

    async fn write(self: Arc<Self>, mut socket: OwnedWriteHalf) -> Result<Infallible> {
        let mut output = Vec::new();
        loop {
            self.has_output.notified().await;
            std::mem::swap(&mut output, &mut self.state().output);
            socket.write_all(&output).await?;
            output.clear();
        }
    }

    async fn read(self: Arc<Self>, mut socket: OwnedReadHalf, groups: Arc<[Raft]>) -> Result<Infallible> {
        let (mut input, mut served) = (Input::default(), HashMap::new());
        loop {
            ensure!(0 < socket.read_buf(input.buffer()).await?, "another replica closed its connection");
            input.drain(|group, body| {
                // Sending fails if openraft has abandoned the call, and then the message is not needed.
                match net::decode::<(u64, Message)>(body)? {
                    (call, Message::Vote(request)) => self.serve_vote(groups[group].clone(), group, call, request),
                    (call, Message::Voted(response)) => {
                        self.state().votes.remove(&call).map(|caller| caller.send(response));
                    }
                    (call, Message::Append(request)) => {
                        let stream =
                            served.entry(call).or_insert_with(|| self.serve_appends(&groups[group], group, call));
                        let _ = stream.send(request);
                    }
                    (call, Message::Appended(result)) => {
                        self.state().streams.get(&call).map(|caller| caller.send(result.map_err(Into::into)));
                    }
                    (call, Message::EndOfAppends) => {
                        if served.remove(&call).is_none() {
                            self.send(group, call, Message::EndOfResults);
                        }
                    }
                    (call, Message::EndOfResults) => drop(self.state().streams.remove(&call)),
                }
                Ok(())
            })?;
        }
    }

    fn serve_vote(self: &Arc<Self>, raft: Raft, group: usize, call: u64, request: VoteRequest<Types>) {
        let link = self.clone();
        tokio::spawn(async move {
            link.send(group, call, Message::Voted(raft.vote(request).await.unwrap_or_else(|error| fail(error))));
        });
    }

    fn serve_appends(
        self: &Arc<Self>,
        raft: &Raft,
        group: usize,
        call: u64,
    ) -> UnboundedSender<AppendEntriesRequest<Types>> {
        let (link, (sender, requests)) = (self.clone(), mpsc::unbounded_channel());
        let mut results = raft.stream_append(into_stream(requests)).boxed();
        tokio::spawn(async move {
            while let Some(result) = results.next().await {
                let result = result.unwrap_or_else(|error| fail(error));
                link.send(group, call, Message::Appended(result.map_err(Into::into)));
            }
            link.send(group, call, Message::EndOfResults);
        });
        sender
    }
}

fn into_stream<T>(mut receiver: UnboundedReceiver<T>) -> impl Stream<Item = T> {
    stream::poll_fn(move |context| receiver.poll_recv(context))
}

/// The links to the other replicas, as one group uses them.
pub struct Network {
    links: Arc<HashMap<u64, Arc<Link>>>,
    group: usize,
}

impl Network {
    pub fn new(id: u64) -> Self {
        let peers = NODES.into_iter().filter(|peer| *peer != id);
        Self { links: Arc::new(peers.map(|peer| (peer, Arc::default())).collect()), group: 0 }
    }

    pub fn for_group(&self, group: usize) -> Self {
        Self { links: self.links.clone(), group }
    }

    pub fn start(&self, streams: Vec<(u64, std::net::TcpStream)>, groups: &Arc<[Raft]>) -> Result<()> {
        for (peer, stream) in streams {
            let (link, (input, output)) = (&self.links[&peer], TcpStream::from_std(stream)?.into_split());
            let (read, write) = (link.clone().read(input, groups.clone()), link.clone().write(output));
            tokio::spawn(async { read.await.unwrap_or_else(|error| fail(error)) });
            tokio::spawn(async { write.await.unwrap_or_else(|error| fail(error)) });
        }
        Ok(())
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Client {
        Client { link: self.links[&target].clone(), group: self.group }
    }
}

pub struct Client {
    link: Arc<Link>,
    group: usize,
}

type RpcResult<T> = Result<T, RPCError<Types>>;

fn no_response() -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error("the call ended without a response")))
}

impl RaftNetworkV2<Types> for Client {
    type SnapshotData = ();

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        let (call, (sender, results)) = (self.link.new_call(), mpsc::unbounded_channel());
        self.link.state().streams.insert(call, sender);
        // Yields nothing, and sends while openraft polls for results.
        let sending = requests.map(Message::Append).chain(stream::iter([Message::EndOfAppends]));
        let sending = sending.filter_map(move |message| {
            self.link.send(self.group, call, message);
            ready(None)
        });
        Box::pin(ready(Ok(stream::select(sending, into_stream(results).map(Ok)).boxed())))
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<Types>> {
        let mut results = self.stream_append(stream::iter([request]), option).await?;
        results.next().await.ok_or_else(no_response)?
    }

    async fn vote(&mut self, request: VoteRequest<Types>, _: RPCOption) -> RpcResult<VoteResponse<Types>> {
        let (call, (sender, response)) = (self.link.new_call(), oneshot::channel());
        self.link.state().votes.insert(call, sender);
        self.link.send(self.group, call, Message::Vote(request));
        response.await.map_err(|_| no_response())
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        fail(anyhow!("a follower of group {} fell behind the purged log, so it cannot be verified", self.group))
    }
}
