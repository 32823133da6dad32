// The page of the replicas: their roles, their progress, their disks and their certificates.

/** @import { Child } from './dom.js' */
/** @import { Page } from './frame.js' */
/** @import { ReplicaStatus, StatusResponse } from 'trimtab-api' */
import { alarmList } from './alarms.js';
import { h } from './dom.js';
import { NOTHING, author, bytes, count, date, duration, label, plural, sentence } from './format.js';
import { ago, badge, card, facts, table } from './parts.js';
import { now } from './session.js';
import { Stream } from './stream.js';

/** @returns {Page} */
export function clusterPage() {
  /** @type {Stream<StatusResponse>} */
  const stream = new Stream({ cluster: 'true' });
  const view = () => (stream.value ? content(stream.value) : h('div.page-head', {}, h('h1', {}, 'Cluster')));
  return { title: 'Cluster', section: '/cluster', stream, view };
}

/** @param {StatusResponse} status */
function content(status) {
  const title = status.leader_id ? `Replica ${status.leader_id} is the leader` : 'The cluster has no leader';
  return [
    h('div.page-head', {}, h('div', {}, h('h1', {}, title), h('p.muted', {}, quorum(status)))),
    status.alarms.length > 0 && h('div.card.problem', {}, alarmList(status.alarms)),
    h('div.replicas', {}, status.replicas.map(replicaCard)),
    endingCertificates(status),
    changes(status),
  ];
}

/** @param {StatusResponse} status */
function quorum({ has_quorum, replicas, served_by }) {
  const reached = replicas.filter((replica) => replica.reachable).length;
  const changes = has_quorum ? 'Changes are possible' : 'No changes are possible. Calls continue with the last routes';
  return `Replica ${served_by} reaches ${reached} of ${plural(replicas.length, 'replica')}. ${changes}.`;
}

/**
 * @param {ReplicaStatus} replica
 * @returns {[Child, string]} Its badge, and its state in words.
 */
function condition(replica) {
  const { reachable, error, halted, lag, role } = replica;
  if (!reachable) return [badge('bad', 'Down'), error || 'It does not answer'];
  if (error || halted) return [badge('bad', 'Halted'), error || halted];
  const name = replica.is_learner ? 'Learner' : label(role);
  const behind = `It is ${count(lag)} ${lag === 1 ? 'entry' : 'entries'} behind`;
  if (!replica.caught_up) return [badge('warn', name), lag ? behind : 'It has not caught up since its start'];
  if (role === 'candidate') return [badge('warn', name), 'It tries to become the leader'];
  return [badge('good', name), lag ? behind : 'It has all committed changes'];
}

/** @param {ReplicaStatus} replica */
function replicaCard(replica) {
  const [sign, words] = condition(replica);
  return card(`Replica ${replica.id}`, sign,
    h('div.card-body', {}, h('p', {}, sentence(words)),
      facts('pairs', [['Address', h('code', {}, replica.address)], ...(replica.reachable ? details(replica) : [])])));
}

/**
 * @param {ReplicaStatus} replica
 * @returns {[string, Child][]}
 */
function details(replica) {
  const { certificates, disk_free_bytes: free } = replica;
  return [
    ['Version', replica.version],
    ['Running for', duration(replica.uptime_ms ?? 0)],
    ['Services', count(replica.services)],
    ['Instances', count(replica.instances)],
    ['Its callers', count(replica.callers)],
    ['Connections', `${count(replica.connections)} of ${count(replica.connections_max)}`],
    ['Log', `entry ${count(replica.applied_index)}, term ${count(replica.term)}`],
    ['Data', `${bytes(replica.data_bytes)}, snapshot ${bytes(replica.snapshot_bytes)}`],
    ['Free disk space', free === null ? NOTHING : bytes(free)],
    ['Certificate', certificates ? ending(certificates.expires_at) : 'No TLS'],
    ['CA', certificates ? ending(certificates.ca_expires_at) : NOTHING],
  ];
}

/** @param {string | null} time */
function ending(time) {
  if (!time) return NOTHING;
  const ends = Date.parse(time);
  return ends > now() ? `ends in ${duration(ends - now())}` : h('span.over', {}, `ended on ${date(ends)}`);
}

/** @param {StatusResponse} status */
function endingCertificates({ replicas }) {
  const rows = replicas.flatMap(({ id, certificates }) => (certificates?.clients ?? []).map((client) => ({
    key: `${id} ${client.identity}`,
    cells: [client.identity, [ending(client.expires_at), client.rejected && ', refused'], id, count(client.connections)],
  })));
  const title = 'Certificates that end soon';
  return rows.length > 0 && card(title, null, table(title, ['Identity', 'End', '>Replica', '>Connections'], rows));
}

/** @param {StatusResponse} status */
function changes(status) {
  const rows = status.changes.map((change) => ({
    key: change.revision,
    cells: [change.description, author(change), change.reason, ago(change.at)],
  }));
  return rows.length > 0 && card('Changes', null, table('Changes', ['Change', 'By', 'Reason', '>When'], rows));
}
