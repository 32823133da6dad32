// Types for the subset of dagre that the map uses. The library is in server/third_party/dagre.

export class Graph {
  setGraph(options: object): Graph;
  setNode(name: string, size: object): Graph;
  setEdge(from: string, to: string, size: object): Graph;
  graph(): { width: number; height: number };
  node(name: string): { x: number; y: number };
  edge(from: string, to: string): { x: number; y: number; points: { x: number; y: number }[] };
}

export function layout(graph: Graph): void;
