// Terminal emulator for the subset of ECMA-48 and xterm that shells, editors and pagers use. Every character
// occupies one cell.

const MAX_HISTORY = 1000;
/** An unterminated sequence longer than this is not treated as a control sequence. */
const MAX_SEQUENCE = 4096;
const TOKEN = /\x1b\[([<-?]?)([\d;:]*)[ -/]*([@-~])|\x1b[\]P_^][^\x07\x1b]*(?:\x07|\x1b\\)|\x1b[ -/]+[0-~]|\x1b([^[\]P_^ -/])|([^\x1b])/uy;
const UNFINISHED = /^\x1b(\[[ -?]*|[\]P_^][^\x07\x1b]*\x1b?|[ -/]*)$/;
const BASIC = '1c2330 f2777a 7ccf8f e6c069 6ea8fe d49be8 63cdd6 cfd6e1 6b7689 ff9a9c 9fe6ae f7da8f 9cc3ff e7bdf5 92e5ec ffffff'.split(' ');
const PLAIN = {};
const BLANK = [' ', PLAIN];
const SGR_ATTRIBUTES = {
  1: { bold: true }, 4: { underlined: true }, 7: { inverse: true }, 22: { bold: false }, 24: { underlined: false },
  27: { inverse: false }, 39: { foreground: null }, 49: { background: null },
};

const clamp = (value, min, max) => Math.max(min, Math.min(max, value));

function colour(number) {
  if (number < 16) return `#${BASIC[number]}`;
  const level = (step) => Math.floor((number - 16) / step) % 6;
  return `rgb(${[36, 6, 1].map((step) => (number > 231 ? (number - 232) * 10 + 8 : level(step) && level(step) * 40 + 55))})`;
}

function applySgr(style, codes) {
  while (codes.length) {
    const code = codes.shift();
    const [tens, ones] = [Math.floor(code / 10), code % 10];
    const part = { 3: 'foreground', 4: 'background', 9: 'foreground', 10: 'background' }[tens];
    if (code === 0) style = PLAIN;
    else if (SGR_ATTRIBUTES[code] || !part) style = { ...style, ...SGR_ATTRIBUTES[code] };
    else if (ones < 8) style = { ...style, [part]: colour(ones + (tens > 4 ? 8 : 0)) };
    else style = { ...style, [part]: codes.shift() === 5 ? colour(codes.shift()) : `rgb(${codes.splice(0, 3)})` };
  }
  return style;
}

export class Screen {
  /** Each line is a list of `[character, style]` cells. */
  lines = [];
  history = [];
  x = 0;
  y = 0;
  style = PLAIN;
  /** Active xterm private modes: 1 is application cursor keys, 25 shows the cursor, 2004 is bracketed paste. */
  modes = new Set([25]);
  #saved = {};
  #main = null;
  #rest = '';

  /** `reply` receives the terminal's automatic responses, such as cursor position reports. */
  constructor(reply) {
    this.reply = reply;
    this.resize(80, 24);
  }

  resize(width, height) {
    Object.assign(this, { width, height, top: 0, bottom: height - 1 });
    for (; this.y >= height; this.y--) this.#remember(this.lines.shift());
    this.lines = Array.from({ length: height }, (_, y) => Array.from({ length: width }, (_, x) => this.lines[y]?.[x] ?? BLANK));
    this.#move(this.x, this.y);
  }

  write(chunk) {
    const text = this.#rest + chunk;
    this.#rest = '';
    for (let index = 0; index < text.length;) {
      TOKEN.lastIndex = index;
      const [match, marker, numbers, final, escaped, character] = TOKEN.exec(text) ?? [];
      if (!match && text.length - index < MAX_SEQUENCE && UNFINISHED.test(text.slice(index))) {
        this.#rest = text.slice(index);
        return;
      }
      index += match?.length ?? 1;
      if (character) this.#character(character);
      else if (escaped) this.#escape(escaped);
      else if (final && !marker) this.#control(final, numbers.split(/[;:]+/).map(Number));
      else if (marker === '?' && 'hl'.includes(final)) numbers.split(';').forEach((mode) => this.#mode(+mode, final === 'h'));
    }
  }

  #blanks = (length = this.width) => Array(length).fill(this.style.background ? [' ', { background: this.style.background }] : BLANK);

  #move(x, y) {
    [this.x, this.y] = [clamp(x, 0, this.width - 1), clamp(y, 0, this.height - 1)];
  }

  #remember(line) {
    if (!this.#main && this.history.push(line) > MAX_HISTORY) this.history.shift();
  }

  /** Scrolls the lines from `top` to the end of the scroll region up, or down if `amount` is negative. */
  #scroll(top, amount) {
    const [from, to] = amount > 0 ? [top, this.bottom] : [this.bottom, top];
    for (let remaining = Math.min(Math.abs(amount), this.bottom - top + 1); remaining > 0; remaining--) {
      this.lines.splice(from, 1);
      this.lines.splice(to, 0, this.#blanks());
    }
  }

  #feed() {
    if (this.y !== this.bottom) return this.#move(this.x, this.y + 1);
    if (this.top === 0) this.#remember(this.lines[0]);
    this.#scroll(this.top, 1);
  }

  #character(character) {
    if (character === '\r') this.x = 0;
    else if (character === '\n') this.#feed();
    else if (character === '\b') this.#move(Math.min(this.x, this.width - 1) - 1, this.y);
    else if (character === '\t') this.#move((this.x | 7) + 1, this.y);
    else if (character >= ' ' && character !== '\x7f') {
      if (this.x >= this.width) this.#escape('E');
      this.lines[this.y][this.x++] = [character, this.style];
    }
  }

  #escape(letter) {
    const { x, y, style, top } = this;
    switch (letter) {
      case '7': this.#saved = { x, y, style }; break;
      case '8': Object.assign(this, this.#saved).#move(this.x, this.y); break;
      case 'D': this.#feed(); break;
      case 'E': this.x = 0; this.#feed(); break;
      case 'M': y === top ? this.#scroll(top, -1) : this.#move(x, y - 1); break;
      case 'c': Object.assign(this, { lines: [], x: 0, y: 0, style: PLAIN }).resize(this.width, this.height); break;
    }
  }

  #mode(mode, set) {
    if ([1, 25, 2004].includes(mode)) this.modes[set ? 'add' : 'delete'](mode);
    if (![47, 1047, 1049].includes(mode) || set === !!this.#main) return;
    const { lines, x, y } = this;
    Object.assign(this, this.#main ?? { lines: [] });
    this.#main = set ? { lines, x, y } : null;
    this.resize(this.width, this.height);
  }

  #control(final, numbers) {
    const { y, width, height } = this;
    const x = Math.min(this.x, width - 1);
    const [first, second] = numbers;
    const amount = first || 1;
    const cells = Math.min(amount, width - x);
    const line = this.lines[y];
    const erase = (from, to) => line.fill(this.#blanks(1)[0], from, to);
    switch (final) {
      case 'A': return this.#move(x, y - amount);
      case 'B': return this.#move(x, y + amount);
      case 'C': return this.#move(x + amount, y);
      case 'D': return this.#move(x - amount, y);
      case 'E': return this.#move(0, y + amount);
      case 'F': return this.#move(0, y - amount);
      case 'G': return this.#move(amount - 1, y);
      case 'd': return this.#move(x, amount - 1);
      case 'H': case 'f': return this.#move((second || 1) - 1, amount - 1);
      case 'J':
        if (first === 3) return this.history.splice(0);
        this.lines = this.lines.map((it, index) => ((index < y && first > 0) || (index > y && first !== 1) ? this.#blanks() : it));
        return this.#control('K', numbers);
      case 'K': return erase(first ? 0 : x, first === 1 ? x + 1 : width);
      case 'X': return erase(x, x + amount);
      case 'P': line.copyWithin(x, x + cells); return erase(width - cells, width);
      case '@': line.copyWithin(x + cells, x); return erase(x, x + cells);
      case 'b': return Array(cells).fill(line[x - 1]?.[0] ?? ' ').forEach((it) => this.#character(it));
      case 'L': return this.#scroll(y, -amount);
      case 'M': return this.#scroll(y, amount);
      case 'S': return this.#scroll(this.top, amount);
      case 'T': return this.#scroll(this.top, -amount);
      case 'm': return (this.style = applySgr(this.style, numbers));
      case 'n': return first === 6 && this.reply(`\x1b[${y + 1};${x + 1}R`);
      case 's': return this.#escape('7');
      case 'u': return this.#escape('8');
      case 'r':
        this.bottom = clamp((second || height) - 1, 0, height - 1);
        this.top = clamp(amount - 1, 0, this.bottom);
        return this.#move(0, 0);
    }
  }
}
