//! Computes the cluster's redundancy from the census (the number of blobs in each placement group) and from the state
//! of the drives as this node sees it. Keeps the published result current. It reads no rows.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine::placement::group::Group;
use engine::placement::plan::Topology;
use engine::placement::redundancy::{Assessment, Redundancy};
use raft::Metadata;
use raft::state::cluster::census::CensusVersions;

use super::{Context, Job, JobError, Next};
use crate::telemetry::stats::JobProgress;

type Assessments = BTreeMap<Group, Assessment>;

/// Assesses the groups, and remembers the results for as long as the topology stays the same. Cheap to clone.
#[derive(Clone)]
pub struct RedundancyCalculator {
    metadata: Metadata,
    assessments: Rc<RefCell<Option<(Topology, Assessments)>>>,
}

impl RedundancyCalculator {
    /// Creates a calculator with an empty cache.
    pub fn new(metadata: Metadata) -> RedundancyCalculator {
        RedundancyCalculator {
            metadata,
            assessments: Rc::default(),
        }
    }

    /// Returns the redundancy of all blobs in a topology, as far as this node has applied the log.
    pub async fn assess(&self, topology: &Topology) -> Redundancy {
        // Take the cache instead of borrowing it across the await. A concurrent call finds no cache, and assesses all
        // groups itself.
        let mut assessments = match self.assessments.take() {
            Some((cached_for, assessments)) if cached_for == *topology => assessments,
            _ => Assessments::new(),
        };

        let healthy = Topology::healthy(topology.layout.clone());
        let mut redundancy = Redundancy::default();
        let mut groups = 0;
        self.metadata
            .census()
            .for_each(
                |_| true,
                |group: Group, count| {
                    let assessment = match assessments.get(&group) {
                        Some(assessment) => *assessment,
                        None => {
                            let assessment = topology.assess(&healthy, &group);
                            assessments.insert(group.clone(), assessment);
                            assessment
                        }
                    };
                    redundancy.add(&group, count, assessment);
                    groups += 1;
                },
            )
            .await;

        // Drop the cache once it mostly holds groups that no longer exist.
        let cache = if assessments.len() <= 2 * groups {
            Some((topology.clone(), assessments))
        } else {
            None
        };
        self.assessments.replace(cache);
        redundancy
    }
}

/// The job that publishes the redundancy.
pub struct RedundancyPublisher {
    context: Context,
    calculator: RedundancyCalculator,
    published: Option<(Topology, CensusVersions)>,
}

impl RedundancyPublisher {
    /// Creates the job.
    pub fn new(context: Context, calculator: RedundancyCalculator) -> RedundancyPublisher {
        RedundancyPublisher {
            context,
            calculator,
            published: None,
        }
    }
}

impl Job for RedundancyPublisher {
    const NAME: &'static str = "survey";

    async fn step(&mut self, _: &Arc<JobProgress>) -> Result<Next, JobError> {
        let Context {
            metadata,
            cluster,
            registry,
            ..
        } = &self.context;
        let inputs = (cluster.topology(), metadata.census().versions());
        if self.published.as_ref() != Some(&inputs) {
            registry.publish_redundancy(self.calculator.assess(&inputs.0).await);
            self.published = Some(inputs);
        }
        Ok(Next::Idle)
    }
}
