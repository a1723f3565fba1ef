// Layered top-to-bottom graph layout (Sugiyama method). The layout is deterministic.

import { sum } from './format.js';

export const BOX = { width: 176, height: 46 };
const GAP = { across: 22, down: 50 };
/** Width reserved for an edge that crosses a layer. */
const LANE = 40;
const SWEEPS = 4;

/** Assigns each node a layer below all of its callers. Edges that close a cycle are ignored. */
function rank(nodes) {
  const order = [];
  const seen = new Set();
  const visit = (node) => {
    if (seen.has(node)) return;
    seen.add(node);
    node.out.forEach((edge) => visit(edge.to));
    order.unshift(node);
  };
  [...nodes.filter((node) => !node.in.length), ...nodes].forEach(visit);
  for (const node of order) node.layer = Math.max(-1, ...node.in.map((edge) => edge.from.layer ?? -1)) + 1;
  for (const node of nodes.filter((it) => !it.in.length && it.out.length)) node.layer = Math.min(...node.out.map((edge) => edge.to.layer)) - 1;
}

/** Moves the items of a layer as close as possible to their neighbours on one side without overlapping. */
function align(layer, side) {
  for (const vertex of layer) vertex.wanted = vertex[side].length ? sum(vertex[side], (it) => it.x) / vertex[side].length : vertex.x;
  layer.sort((a, b) => a.wanted - b.wanted);
  const blocks = [];
  let offset = 0;
  for (const vertex of layer) {
    vertex.offset = offset + vertex.width / 2;
    offset += vertex.width + GAP.across;
    let vertices = [vertex];
    const shift = () => sum(vertices, (it) => it.wanted - it.offset) / vertices.length;
    while (blocks.at(-1)?.shift > shift()) vertices = [...blocks.pop().places, ...vertices];
    blocks.push({ places: vertices, shift: shift() });
  }
  for (const { places: vertices, shift } of blocks) vertices.forEach((it) => (it.x = shift + it.offset));
}

/** Sets the centre (`x`, `y`) of each node and the waypoints (`places`) of each edge. Returns the size of the graph. */
export function layOut(nodes, edges) {
  rank(nodes);
  const layers = [];
  const addVertex = (vertex, width) => {
    (layers[vertex.layer] ??= []).push(vertex);
    return Object.assign(vertex, { width, x: 0, y: GAP.across + BOX.height / 2 + vertex.layer * (BOX.height + GAP.down), above: [], below: [] });
  };
  nodes.forEach((node) => addVertex(node, BOX.width));
  for (const edge of edges) {
    const [upper, lower] = [edge.from, edge.to].sort((a, b) => a.layer - b.layer);
    const lanes = Array.from({ length: lower.layer - upper.layer - 1 }, (_, step) => addVertex({ layer: upper.layer + step + 1 }, LANE));
    edge.places = [upper, ...lanes, lower];
    edge.places.slice(1).forEach((vertex, index) => {
      vertex.above.push(edge.places[index]);
      edge.places[index].below.push(vertex);
    });
    if (upper !== edge.from) edge.places.reverse();
  }
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    layers.filter(Boolean).reverse().forEach((layer) => align(layer, 'below'));
    layers.forEach((layer) => align(layer, 'above'));
  }
  const all = layers.flat();
  const left = Math.min(...all.map((it) => it.x - it.width / 2)) - GAP.across;
  all.forEach((it) => (it.x -= left));
  return { width: Math.max(...all.map((it) => it.x + it.width / 2)) + GAP.across, height: all.at(-1).y + BOX.height / 2 + GAP.across };
}
