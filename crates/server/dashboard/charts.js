// The circle of nodes and the timeline. Each has a table with the same content beside it.

import { SYMBOLS, clock, count, details, element, micros, millis, table } from './elements.js';

export const SPAN_MS = 15 * 60_000;
/** A line is interrupted where there is no value for this long. */
const GAP_MS = 15_000;

export const NODE_LEVELS = { alive: 'good', slow: 'warning', suspect: 'warning', draining: 'warning', dead: 'error' };
export const EVENT_LEVELS = { info: 'faint', warning: 'warning', error: 'error' };

/** The main figures: title, field of `rates`, and format. */
export const FIGURES = [
  ['Confirmed/s', 'confirmed_millihertz', value => count(value / 1e3)],
  ['Delivered/s', 'delivered_millihertz', value => count(value / 1e3)],
  ['p99 to confirm', 'confirm_p99_us', micros],
  ['p99 to deliver', 'deliver_p99_us', micros],
  ['Oldest waiting', 'oldest_ms', millis],
];

/** Nodes keep their places whatever their state. */
export function circle(nodes, links) {
  const place = (id, radius = 112) => {
    const angle = (2 * Math.PI * nodes.findIndex(node => node.status.id === id)) / nodes.length;
    return nodes.length === 1 ? [0, 0] : [radius * Math.sin(angle), -radius * Math.cos(angle)];
  };
  const busiest = Math.max(100_000, ...links.map(link => link.traffic));
  // The tables have the same links for keyboards and screen readers.
  const anchor = (path, level, title, ...shapes) =>
    element('svg:a', { href: `#/${path}`, class: level, tabindex: -1 }, element('title', {}, title), shapes);
  const strokes = links.toReversed().map(({ a, b, level, state, why, traffic }) => {
    const [[x1, y1], [x2, y2]] = [place(a), place(b)];
    const isOdd = level === 'error' || level === 'warning';
    const width = (isOdd ? 3 : 1) + Math.round(5 * Math.sqrt(traffic / busiest));
    return anchor(`route/${a}/${b}`, level, `Link ${a}–${b}: ${state}. ${why}`,
      element('line', { class: 'target', x1, y1, x2, y2, 'stroke-width': 14 }),
      element('line', { class: 'link', x1, y1, x2, y2, 'stroke-width': width }),
      isOdd && element('text', { x: (x1 + x2) / 2, y: (y1 + y2) / 2 + 4 }, `${SYMBOLS[level]} ${state}`));
  });
  const dots = nodes.map(({ status: { id, state } }) => {
    const [[x, y], level] = [place(id), NODE_LEVELS[state]];
    return anchor(`node/${id}`, level, `Node ${id}: ${state}`,
      element('circle', { cx: x, cy: y, r: Math.min(19, 300 / nodes.length) }),
      element('text', { x, y: y + 5 }, id),
      level !== 'good' && element('text', { x, y: y + (y > 0 ? 36 : -26) }, `${SYMBOLS[level]} ${state}`));
  });
  return element('svg', { class: 'circle', viewBox: '-155 -155 310 310', 'aria-hidden': true }, strokes, dots);
}

const strip = (title, below, chart) =>
  element('div', { class: 'strip' }, element('div', {}, title, element('small', {}, below)), chart);

/** One line for each figure. `points`: time and values, ascending. `percent`: the place of a time. */
function lines(all, points, percent, gap) {
  return all.map(([title, field, format]) => {
    const known = points.filter(([, values]) => values[field] != null);
    const top = Math.max(0, ...known.map(([, values]) => values[field]));
    const steps = known.map(([time, values], at) => {
      const pen = at > 0 && time - known[at - 1][0] < gap ? 'L' : 'M';
      return `${pen}${percent(time)} ${(100 - (90 * values[field]) / (top || 1)).toFixed(0)}h0`;
    });
    return strip(title, top ? `0 to ${format(top)}` : 'none',
      element('svg', { viewBox: '0 0 100 100', preserveAspectRatio: 'none' }, element('path', { d: steps.join('') })));
  });
}

const axis = (now, span) =>
  strip('', 'UTC', element('div', { class: 'axis' }, [1, 0.5, 0].map(part => element('span', {}, clock(now - part * span)))));

/** Rates and backlogs of an address, and of these of its groups, over the last `minutes`. */
export function trendChart({ step_ms, until_ms, crowded, series }, minutes, groups) {
  const [span, byName] = [minutes * 60_000, new Map(series.map(([name, all]) => [name, new Map(all.map(it => [it[0], it]))]))];
  const perSecond = messages => count((messages * 1e3) / step_ms);
  const of = name => (groups.length > 1 ? `${name}: ` : '');
  const columns = [
    ['Published/s', '', 1, perSecond], ['Stored', '', 2, count],
    ...groups.flatMap(name => [
      [`${of(name)}Settled/s`, name, 1, perSecond], [`${of(name)}Waiting`, name, 2, count], [`${of(name)}Oldest`, name, 3, millis]]),
  ];
  const times = Array.from({ length: span / step_ms + 1 }, (_, at) => until_ms - span + at * step_ms);
  // Where a node had too many rows, a missing one is unknown instead of zero.
  const value = (time, [, name, at]) => byName.get(name)?.get(time)?.[at] ?? (crowded.includes(time) ? null : 0);
  const points = times.map(time => [time, columns.map(column => value(time, column))]);
  const percent = time => (100 - ((until_ms - time) / span) * 100).toFixed(2);
  const rows = points.filter(([, values]) => values.some(Boolean)).reverse()
    .map(([time, values]) => [clock(time), ...values.map((it, at) => (it == null ? null : columns[at][3](it)))]);
  return [
    element('div', { 'aria-hidden': true },
      lines(columns.map(([title, , , format], at) => [title, at, format]), points, percent, 1.5 * step_ms), axis(until_ms, span)),
    details('These figures as a table', table('Times with messages', ['Time (UTC)', ...columns.map(([title]) => `#${title}`)], rows)),
  ];
}

/** The main figures and the events on one time axis. `points`: time and rates, ascending. */
export function timeline(now, points, events) {
  const span = Math.min(SPAN_MS, Math.ceil((now - (points[0]?.[0] ?? now) + 1) / 60_000) * 60_000);
  const percent = time => Math.max(0, Math.min(100, 100 - ((now - time) / span) * 100)).toFixed(2);
  const strips = lines(FIGURES, points, percent, GAP_MS);
  const marks = events.filter(event => now - event.time_ms <= span).map(({ time_ms, level, nodes, text }) =>
    element('text', { class: EVENT_LEVELS[level], x: `${percent(time_ms)}%`, y: level === 'info' ? 32 : 17 },
      element('title', {}, `${clock(time_ms)} node ${nodes}: ${text}`), SYMBOLS[EVENT_LEVELS[level]]));
  const rows = points.filter(([time], at) => time % 10_000 === 0 || at === points.length - 1).reverse()
    .map(([time, rates]) => [clock(time), ...FIGURES.map(([, field, format]) => format(rates[field]))]);
  return [
    element('div', { 'aria-hidden': true }, strips, strip('Events', '', element('svg', {}, marks)), axis(now, span)),
    details('These figures as a table',
      table('Figures over time', ['Time (UTC)', ...FIGURES.map(([title]) => `#${title}`)], rows)),
  ];
}

/** The pairs of an experiment: new latency over old on a logarithmic scale, and the interval of their median. */
export function pairChart(ratios, interval) {
  const size = permille => Math.log(Math.max(1, permille) / 1e3);
  const reach = Math.max(Math.log(1.25), ...ratios.map(ratio => Math.abs(size(ratio))));
  const y = permille => (60 - (50 * size(permille)) / reach).toFixed(1);
  const times = permille => `${(permille / 1e3).toFixed(2)}×`;
  const level = (permille, kind) => element('line', { class: kind, x1: '10%', x2: '100%', y1: y(permille), y2: y(permille) });
  const labels = [Math.exp(reach) * 1e3, 1e3, Math.exp(-reach) * 1e3]
    .map(permille => element('text', { x: 0, y: y(permille), dy: 4 }, times(permille)));
  const dots = ratios.map((ratio, at) => element('circle', { cx: `${10 + (90 * (at + 0.5)) / ratios.length}%`, cy: y(ratio), r: 4 }));
  return [
    element('svg', { class: 'pairs', 'aria-hidden': true }, labels, level(1e3, 'equal'),
      interval && [level(interval.low_permille, 'bound'), level(interval.high_permille, 'bound')], dots),
    element('p', { class: 'faint' }, 'Each dot is a pair of windows; below 1× the new value was faster. Dashed: the interval.'),
    details('These pairs as a table', table('Pairs', ['#Pair', '#New over old'], ratios.map((ratio, at) => [at + 1, times(ratio)]))),
  ];
}
