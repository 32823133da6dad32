// The cluster page: replica roles, replication progress, disk usage and certificates.

/** @import { Child } from './dom.js' */
/** @import { Page } from './frame.js' */
/** @import { ReplicaStatus, StatusResponse } from 'trimtab-api' */
import { alarmList } from './alarms.js';
import { h } from './dom.js';
import {
  author,
  bytes,
  count,
  date,
  duration,
  label,
  NO_VALUE,
  plural,
  sentence,
} from './format.js';
import { ago, badge, card, facts, table } from './parts.js';
import { now } from './session.js';
import { Stream } from './stream.js';

/** @returns {Page} */
export function clusterPage() {
  /** @type {Stream<StatusResponse>} */
  const stream = new Stream({ cluster: 'true' });
  const view = () =>
    stream.value ? content(stream.value) : h('div.page-head', {}, h('h1', {}, 'Cluster'));
  return { title: 'Cluster', section: '/cluster', stream, view };
}

/** @param {StatusResponse} status */
function content(status) {
  const title = status.leader_id
    ? `Replica ${status.leader_id} is the leader`
    : 'The cluster has no leader';
  return [
    h('div.page-head', {}, h('div', {}, h('h1', {}, title), h('p.muted', {}, quorum(status)))),
    status.alarms.length > 0 && h('div.card.problem', {}, alarmList(status.alarms)),
    h('div.replicas', {}, status.replicas.map(replicaCard)),
    expiringCertificates(status),
    changes(status),
  ];
}

/** @param {StatusResponse} status */
function quorum({ has_quorum, replicas, served_by }) {
  const reached = replicas.filter((replica) => replica.reachable).length;
  const changes = has_quorum
    ? 'The cluster has quorum'
    : 'Changes are blocked until quorum is restored. Traffic continues on the last known routes';
  return `Replica ${served_by} can reach ${reached} of ${plural(replicas.length, 'replica')}. ${changes}.`;
}

/**
 * @param {ReplicaStatus} replica
 * @returns {[Child, string]} A status badge and summary.
 */
function condition(replica) {
  const { reachable, error, halted, lag, role } = replica;
  if (!reachable) return [badge('bad', 'Down'), error || 'Not responding'];
  if (error || halted) return [badge('bad', 'Halted'), error || halted];
  const name = replica.is_learner ? 'Learner' : label(role);
  const behind = `${count(lag)} ${lag === 1 ? 'entry' : 'entries'} behind`;
  if (!replica.caught_up) return [badge('warn', name), lag ? behind : 'Catching up after startup'];
  if (role === 'candidate') return [badge('warn', name), 'Campaigning for leadership'];
  return [badge('good', name), lag ? behind : 'Up to date'];
}

/** @param {ReplicaStatus} replica */
function replicaCard(replica) {
  const [statusBadge, summary] = condition(replica);
  return card(
    `Replica ${replica.id}`,
    statusBadge,
    h(
      'div.card-body',
      {},
      h('p', {}, sentence(summary)),
      facts('pairs', [
        ['Address', h('code', {}, replica.address)],
        ...(replica.reachable ? details(replica) : []),
      ]),
    ),
  );
}

/**
 * @param {ReplicaStatus} replica
 * @returns {[string, Child][]}
 */
function details(replica) {
  const { certificates, disk_free_bytes: free } = replica;
  return [
    ['Version', replica.version],
    ['Uptime', duration(replica.uptime_ms ?? 0)],
    ['Services', count(replica.services)],
    ['Instances', count(replica.instances)],
    ['Callers', count(replica.callers)],
    ['Connections', `${count(replica.connections)} of ${count(replica.connections_max)}`],
    ['Raft log', `index ${count(replica.applied_index)}, term ${count(replica.term)}`],
    ['Data', `${bytes(replica.data_bytes)}, snapshot ${bytes(replica.snapshot_bytes)}`],
    ['Free disk space', free === null ? NO_VALUE : bytes(free)],
    ['Certificate', certificates ? expiration(certificates.expires_at) : 'TLS disabled'],
    ['CA', certificates ? expiration(certificates.ca_expires_at) : NO_VALUE],
  ];
}

/** @param {string | null} time */
function expiration(time) {
  if (!time) return NO_VALUE;
  const expiresAt = Date.parse(time);
  return expiresAt > now()
    ? `Expires in ${duration(expiresAt - now())}`
    : h('span.over', {}, `Expired on ${date(expiresAt)}`);
}

/** @param {StatusResponse} status */
function expiringCertificates({ replicas }) {
  const rows = replicas.flatMap(({ id, certificates }) =>
    (certificates?.clients ?? []).map((client) => ({
      key: `${id} ${client.identity}`,
      cells: [
        client.identity,
        [expiration(client.expires_at), client.rejected && ', rejected'],
        id,
        count(client.connections),
      ],
    })),
  );
  const title = 'Expiring certificates';
  return (
    rows.length > 0 &&
    card(title, null, table(title, ['Identity', 'Expiration', '>Replica', '>Connections'], rows))
  );
}

/** @param {StatusResponse} status */
function changes(status) {
  const rows = status.changes.map((change) => ({
    key: change.revision,
    cells: [change.description, author(change), change.reason, ago(change.at)],
  }));
  return (
    rows.length > 0 &&
    card('Changes', null, table('Changes', ['Change', 'Author', 'Reason', '>When'], rows))
  );
}
