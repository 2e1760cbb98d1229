//! Creates a node's data directory.

use super::{Node, StartError};
use crate::api::outcome::NodeId;
use crate::config::{Config, ConfigError};
use crate::data_dir::bootstrap::Origin;
use crate::data_dir::meta::{MetaV8, NewDataDir};
use crate::data_dir::{disks, volume};
use crate::start::reshard;

impl Node {
    /// Creates the data directory of an initial member of a new cluster. A node starts only from an initialized data
    /// directory. Initialize each node only once: a node that has voted and then lost its data must not come back
    /// empty, see [`init_replacement`]. An interrupted call can be repeated.
    ///
    /// The groups of a new cluster start once all its nodes have contacted each other. If the other nodes use
    /// [`Bootstrap`](crate::config::Bootstrap), they need no call of their own.
    ///
    /// [`init_replacement`]: Self::init_replacement
    ///
    /// # Errors
    /// When the config is invalid or the data directory is not new.
    pub fn init(config: &Config) -> Result<(), StartError> {
        Self::create_data_dir(config, Origin::Founder)
    }

    /// Creates the data directory of a node that joins an existing cluster, with a node id that the cluster has never
    /// used. Start the node, and then [add](crate::Handle::change_nodes) it. Its config needs only itself and one
    /// running node as `members`: it learns of the others from that node.
    ///
    /// # Errors
    /// When the config is invalid or the data directory is not new.
    pub fn init_joining(config: &Config) -> Result<(), StartError> {
        if config.members.len() == 1 {
            return Err(ConfigError::Invalid(
                "a node that joins must have the cluster's other nodes among its `members`".into(),
            )
            .into());
        }
        Self::create_data_dir(config, Origin::Joiner)
    }

    /// Creates a data directory to replace one that a node has lost permanently. From the first contact on, the other
    /// nodes accept only the replacement, so never start the lost one again. The node's votes are gone: it does not
    /// vote until the groups' configurations include its new replicas.
    ///
    /// # Errors
    /// When the config is invalid or the data directory is not new.
    pub fn init_replacement(config: &Config) -> Result<(), StartError> {
        if config.members.len() == 1 {
            return Err(ConfigError::Invalid(
                "the only node of a cluster cannot be replaced, because no other node has its data: put its directory \
                 back. If the cluster has grown, add a running node to `members`"
                    .into(),
            )
            .into());
        }
        Self::create_data_dir(config, Origin::Replacement)
    }

    fn create_data_dir(config: &Config, origin: Origin) -> Result<(), StartError> {
        let (meta, founding) = Self::new_identity(config, origin)?;
        disks::check_durable(config)?;
        Ok(volume::init(&config.dir, &meta, founding)?)
    }

    /// The `meta` of a new data directory, and the cluster's initial members if the node is one of them.
    pub(super) fn new_identity(config: &Config, origin: Origin) -> Result<(MetaV8, Vec<NodeId>), StartError> {
        config.validate()?;
        let cluster = config.cluster_id().expect("validated");
        let new = NewDataDir {
            cluster,
            node: config.node,
            shards: config.shards,
            first_shards: config.first_shards(),
            groups: config.groups,
            phase_2: config.phase_2,
            witness: config.is_witness(config.node),
            replacement: origin == Origin::Replacement,
        };
        if origin == Origin::Founder {
            config.check_initial_voters(&config.nodes())?;
            if config.members.len() > 1 && config.first_shards() != config.shards {
                let text = "the first nodes of a cluster begin with the same number of `shards`: leave `first_shards` out, \
                            and change `shards` once they have all met";
                return Err(ConfigError::Invalid(text.into()).into());
            }
        }
        let meta = MetaV8::generate(new);
        reshard::check_rules(&meta, config.shards)?;
        let founding = if origin == Origin::Founder { config.nodes() } else { Vec::new() };
        Ok((meta, founding))
    }
}
