//! Layered (Sugiyama) layout: vertex positions and edge routes.

use std::collections::HashMap;

use rust_sugiyama::configure::{Config, RankingType};
use rust_sugiyama::from_vertices_and_edges;

/// A vertex and its center.
type Position = (usize, (f64, f64));

/// The space that an edge takes in a layer that it crosses.
const EDGE_LANE_SIZE: f64 = 4.0;
/// A component this many times taller than its fullest layer is compacted, in `COMPACTION_ROUNDS` passes.
const MAX_SPREAD: f64 = 1.5;
const COMPACTION_ROUNDS: usize = 6;

#[derive(Clone, Copy, Debug)]
pub struct Gaps {
    pub neighbors: f64,
    /// What the gap between layers has in addition.
    pub layers: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Vertex {
    pub width: f64,
    pub height: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Edge<K> {
    pub from: usize,
    pub to: usize,
    pub kind: K,
}

pub struct Arrangement {
    pub width: f64,
    pub height: f64,
    /// The upper left corner of each vertex.
    pub positions: Vec<(f64, f64)>,
    /// The points of each edge.
    pub lines: Vec<Vec<(f64, f64)>>,
}

/// Lays out an acyclic graph from left to right.
pub fn arrange<K>(vertices: &[Vertex], links: &[Edge<K>], gaps: Gaps) -> Arrangement {
    let layers = assign_layers(vertices.len(), links);
    // An edge gets a dummy vertex in each layer that it crosses, which reserves space for it.
    let mut sizes: Vec<(u32, (f64, f64))> = Vec::new();
    let mut add = |height: f64, width: f64| {
        let number = sizes.len() as u32;
        sizes.push((number, (height, width + gaps.layers)));
        number
    };

    for vertex in vertices {
        add(vertex.height, vertex.width);
    }
    let mut edges = Vec::new();
    let mut routes = Vec::with_capacity(links.len());
    for link in links {
        let mut route = vec![link.from as u32];
        route.extend((layers[link.from] + 1..layers[link.to]).map(|_| add(EDGE_LANE_SIZE, 0.0)));
        route.push(link.to as u32);
        edges.extend(route.windows(2).map(|pair| (pair[0], pair[1])));
        routes.push(route);
    }

    let centers = centers(&sizes, &edges, gaps);
    let mut columns = vec![0.0_f64; layers.iter().max().map_or(0, |last| last + 1)];
    for (vertex, layer) in vertices.iter().zip(&layers) {
        columns[*layer] = columns[*layer].max(vertex.width);
    }

    let top_left = |(vertex, (x, y)): (&Vertex, &(f64, f64))| {
        (x - vertex.width / 2.0, y - vertex.height / 2.0)
    };
    let positions: Vec<(f64, f64)> = vertices.iter().zip(&centers).map(top_left).collect();
    let line = |(link, route): (&Edge<K>, &Vec<u32>)| {
        let from = centers[link.from];
        let to = centers[link.to];
        let mut points = vec![(from.0 + vertices[link.from].width / 2.0, from.1)];
        for (layer, crossed) in (layers[link.from] + 1..).zip(&route[1..route.len() - 1]) {
            let (x, y) = centers[*crossed as usize];
            let half = columns[layer] / 2.0;
            points.extend([(x - half, y), (x + half, y)]);
        }
        points.push((to.0 - vertices[link.to].width / 2.0, to.1));
        points
    };

    let lines = links.iter().zip(&routes).map(line).collect();
    let max_extent = |side: fn(&Vertex) -> f64, corner: fn(&(f64, f64)) -> f64| {
        vertices
            .iter()
            .zip(&positions)
            .map(|(vertex, position)| corner(position) + side(vertex))
            .fold(0.0, f64::max)
    };

    let width = max_extent(|vertex| vertex.width, |position| position.0);
    let height = max_extent(|vertex| vertex.height, |position| position.1);
    Arrangement {
        width,
        height,
        positions,
        lines,
    }
}

/// The layer of each vertex: the length of the longest path to it.
pub fn assign_layers<K>(count: usize, links: &[Edge<K>]) -> Vec<usize> {
    let mut layers = vec![0; count];
    let mut in_degree = vec![0; count];
    let mut targets = vec![Vec::new(); count];
    for link in links {
        in_degree[link.to] += 1;
        targets[link.from].push(link.to);
    }

    let mut next: Vec<usize> = (0..count)
        .filter(|vertex| in_degree[*vertex] == 0)
        .collect();
    while let Some(vertex) = next.pop() {
        for target in &targets[vertex] {
            layers[*target] = layers[*target].max(layers[vertex] + 1);
            in_degree[*target] -= 1;
            if in_degree[*target] == 0 {
                next.push(*target);
            }
        }
    }
    layers
}

/// The center of each vertex. Connected components are stacked vertically.
fn centers(sizes: &[(u32, (f64, f64))], edges: &[(u32, u32)], gaps: Gaps) -> Vec<(f64, f64)> {
    let config = Config {
        vertex_spacing: gaps.neighbors,
        ranking_type: RankingType::Up,
        ..Config::default()
    };
    let mut components = from_vertices_and_edges(sizes, edges, &config);
    components.sort_by_key(|(positions, ..)| positions.iter().map(|(vertex, _)| *vertex).min());
    let mut centers = vec![(0.0, 0.0); sizes.len()];
    let mut top = 0.0;
    let mut neighbors = vec![Vec::new(); sizes.len()];
    for (from, to) in edges {
        neighbors[*from as usize].push(*to as usize);
        neighbors[*to as usize].push(*from as usize);
    }

    for (mut positions, ..) in components {
        compact(
            &mut positions,
            &|vertex| sizes[vertex].1.0 + gaps.neighbors,
            &neighbors,
        );

        // The library lays out top to bottom, so the axes are swapped.
        let half = |vertex: usize| (sizes[vertex].1.1 / 2.0, sizes[vertex].1.0 / 2.0);
        let min_of = |coordinate: &dyn Fn(&Position) -> f64| {
            positions
                .iter()
                .map(coordinate)
                .fold(f64::INFINITY, f64::min)
        };

        let left = min_of(&|(vertex, (_, y))| y - half(*vertex).0);
        let upper = min_of(&|(vertex, (x, _))| x - half(*vertex).1);
        let mut lowest = top;
        for (vertex, (x, y)) in &positions {
            let center = (y - left - gaps.layers / 2.0, x - upper + top);
            lowest = f64::max(lowest, center.1 + half(*vertex).1);
            centers[*vertex] = center;
        }
        top = lowest + gaps.neighbors;
    }
    centers
}

/// Compacts a sparse component, keeping the order in each layer. The library straightens long edges
/// however much space that takes.
fn compact(positions: &mut [Position], extent: &dyn Fn(usize) -> f64, neighbors: &[Vec<usize>]) {
    positions.sort_by(|(_, a), (_, b)| a.1.total_cmp(&b.1).then(a.0.total_cmp(&b.0)));
    let layers = positions.chunk_by(|(_, a), (_, next)| next.1 - a.1 < 1.0);
    let layers: Vec<Vec<usize>> = layers
        .map(|layer| layer.iter().map(|position| position.0).collect())
        .collect();
    let filled = layers
        .iter()
        .map(|layer| layer.iter().map(|vertex| extent(*vertex)).sum::<f64>());
    let across = || positions.iter().map(|(_, (across, _))| *across);
    let spread = across().fold(f64::MIN, f64::max) - across().fold(f64::MAX, f64::min);
    if spread <= MAX_SPREAD * filled.fold(0.0, f64::max) {
        return;
    }

    let mut offsets: HashMap<usize, f64> =
        positions.iter().map(|(vertex, _)| (*vertex, 0.0)).collect();
    for layer in std::iter::repeat_n(&layers, COMPACTION_ROUNDS).flatten() {
        let barycenter = |vertex: &usize| {
            let others = &neighbors[*vertex];
            others.iter().map(|b| offsets[b]).sum::<f64>() / others.len().max(1) as f64
        };

        // Overlaps are resolved once downwards and once upwards; the mean has none either.
        let mut down: Vec<f64> = layer.iter().map(barycenter).collect();
        let mut up = down.clone();
        let min_distance =
            |index: usize| f64::midpoint(extent(layer[index - 1]), extent(layer[index]));
        for index in 1..layer.len() {
            let back = layer.len() - index;
            down[index] = down[index].max(down[index - 1] + min_distance(index));
            up[back - 1] = up[back - 1].min(up[back] - min_distance(back));
        }

        let means = down
            .into_iter()
            .zip(up)
            .map(|(down, up)| f64::midpoint(down, up).round());
        offsets.extend(layer.iter().copied().zip(means));
    }

    for (vertex, (across, _)) in positions {
        *across = offsets[vertex];
    }
}
