// Container shell over the `kubectl exec` WebSocket protocol. Opening a link never starts a shell without a click.

import { buildUrl, socket } from './api.js';
import { h } from './dom.js';
import { pathOf } from './kinds.js';
import { assign, redraw, use } from './live.js';
import { empty, tailing } from './components.js';
import { selectedContainer } from './pod.js';
import { Screen } from './screen.js';

const [INPUT, STATUS, SIZE] = [0, 3, 4];
const COMMAND = ['sh', '-c', 'export TERM=xterm-256color; command -v bash >/dev/null && exec bash; exec sh'];
const ARROWS = { ArrowUp: 'A', ArrowDown: 'B', ArrowRight: 'C', ArrowLeft: 'D', Home: 'H', End: 'F' };
const KEYS = { Enter: '\r', Backspace: '\x7f', Tab: '\t', Escape: '\x1b', Delete: '\x1b[3~', PageUp: '\x1b[5~', PageDown: '\x1b[6~' };
/** Margins around the text, including space for a scroll bar. */
const MARGINS_PX = { across: 44, down: 24 };

function open(state, path) {
  const connection = socket(path, 'v4.channel.k8s.io');
  const decoder = new TextDecoder();
  const send = (channel, text) => {
    if (connection.readyState === WebSocket.OPEN) connection.send(new TextEncoder().encode(String.fromCharCode(channel) + text));
  };
  const screen = new Screen((text) => send(INPUT, text));
  let closeReason = 'The server or node rejected the connection or is unreachable.';
  connection.onopen = () => {
    closeReason = 'The connection was lost.';
    assign(state, { size: null });
  };
  connection.onmessage = ({ data }) => {
    const bytes = new Uint8Array(data);
    if (bytes.length < 2) return;
    if (bytes[0] === STATUS) closeReason = JSON.parse(new TextDecoder().decode(bytes.subarray(1))).message ?? 'The shell exited.';
    else screen.write(decoder.decode(bytes.subarray(1), { stream: true }));
    redraw();
  };
  connection.onclose = () => assign(state, { connection: null, closeReason });
  assign(state, { connection, send, screen, closeReason: null });
}

/**
 * Returns the sequence to send for a key. Returns nothing for text, which arrives as input events, and for browser
 * shortcuts.
 */
function sequence({ key, ctrlKey, altKey, metaKey, shiftKey, isComposing }, screen) {
  if (metaKey || isComposing || (shiftKey && key === 'Tab') || (ctrlKey && (shiftKey || altKey || key === 'v'))) return null;
  if (ARROWS[key]) return (ctrlKey ? '\x1b[1;5' : screen.modes.has(1) ? '\x1bO' : '\x1b[') + ARROWS[key];
  if (ctrlKey && /^[a-z[\\\] ]$/i.test(key)) return String.fromCharCode(key.charCodeAt(0) & 31);
  return altKey && /^[a-z.]$/.test(key) ? `\x1b${key}` : KEYS[key];
}

function span({ text, isCursor, style: { foreground, background, inverse, bold, underlined } }) {
  const [textColour, fillColour] = inverse ? [background ?? 'var(--screen)', foreground ?? 'var(--glow)'] : [foreground, background];
  const style = [textColour && `color: ${textColour}`, fillColour && `background: ${fillColour}`, bold && 'font-weight: bold', underlined && 'text-decoration: underline'];
  return h('span', { class: isCursor && 'cursor', style: style.filter(Boolean).join(';') }, text);
}

function line(cells, cursor, key) {
  const runs = [];
  const end = cells.findLastIndex(([text, style], x) => text !== ' ' || style.background || style.inverse || x === cursor);
  cells.slice(0, end + 1).forEach(([text, style], x) => {
    const last = runs.at(-1);
    if (last?.style === style && x !== cursor && !last.isCursor) last.text += text;
    else runs.push({ text, style, isCursor: x === cursor });
  });
  return h('', { key }, runs.map(span), '\n');
}

function terminal(state) {
  const { screen, send, connection } = state;
  const type = (text) => {
    state.away = false;
    send(INPUT, text);
  };
  const fit = (element) => {
    const cell = element.querySelector('.cell').getBoundingClientRect();
    const Width = Math.max(20, Math.floor((element.clientWidth - MARGINS_PX.across) / cell.width));
    const Height = Math.max(5, Math.floor((element.clientHeight - MARGINS_PX.down) / cell.height));
    const size = JSON.stringify({ Width, Height });
    if (size === state.size) return;
    screen.resize(Width, Height);
    send(SIZE, size);
    assign(state, { size });
  };
  const onInput = ({ target, isComposing }) => {
    if (isComposing) return;
    type(target.value);
    target.value = '';
  };
  const cursorIn = (y) => (connection && screen.modes.has(25) && y === screen.y ? screen.x : -1);
  return h('.terminal.fill', { drawn: fit, onclick: ({ currentTarget }) => void (getSelection().isCollapsed && currentTarget.querySelector('textarea')?.focus()) },
    h('span.cell', 'M'),
    h('pre', { tabindex: -1, ...tailing(state) },
      h('', screen.history.map((cells) => (cells.shown ??= line(cells, -1, cells)))),
      screen.lines.map((cells, y) => line(cells, cursorIn(y)))),
    connection && h('textarea', {
      'aria-label': 'Terminal', autocapitalize: 'off', spellcheck: 'false', oninput: onInput,
      drawn: (element, isNew) => isNew && (element.addEventListener('compositionend', onInput), element.focus()),
      onkeydown: (event) => {
        const text = sequence(event, screen);
        event.stopPropagation();
        if (!text) return;
        event.preventDefault();
        type(text);
      },
      onpaste: (event) => {
        event.preventDefault();
        const text = event.clipboardData.getData('text').replaceAll('\x1b', '').replace(/\r?\n/g, '\r');
        type(screen.modes.has(2004) ? `\x1b[200~${text}\x1b[201~` : text);
      },
    }));
}

export function shell(pod) {
  const { namespace, name, uid } = pod.metadata;
  const [container, containerSelect] = selectedContainer(pod);
  const state = use(`shell ${uid} ${container.name}`, (state, signal) => signal.addEventListener('abort', () => state.connection?.close()));
  const path = buildUrl(pathOf('pods', namespace, name, 'exec'), { container: container.name, command: COMMAND, stdin: true, stdout: true, tty: true });
  const isRunning = !!container.state.running;
  return [
    h('.tools', containerSelect, !state.connection && h('button.button.main', { disabled: !isRunning, onclick: () => open(state, path) }, 'Open a shell'),
      h('span.quiet', state.connection ? 'Shift+Tab leaves the terminal.' : state.closeReason)),
    state.screen ? terminal(state) : h('.card.fill', isRunning
      ? empty(`Runs bash or sh in ${container.name}`, h('p', 'If the image has neither, use ', h('code', 'kubectl debug'), ' to add a debug container.'))
      : empty(`${container.name} is not running`)),
  ];
}
