//! Layered (Sugiyama) layout: vertex positions and edge routes.
//!
//! Each vertex goes into a layer (a column) so that all edges point to the right. The
//! `rust_sugiyama` crate orders and places the vertices of each layer. This module reserves lanes
//! for long edges, compacts sparse results, and stacks unconnected components.

use std::collections::HashMap;

use rust_sugiyama::configure::{Config, RankingType};
use rust_sugiyama::from_vertices_and_edges;

/// A vertex and its center as `(across, along)`: within its layer, and in the direction of edges.
type Position = (usize, (f64, f64));

/// The space that an edge takes in a layer that it crosses.
const EDGE_LANE_SIZE: f64 = 4.0;
/// A component this many times taller than its fullest layer is compacted, in `COMPACTION_ROUNDS` passes.
const MAX_SPREAD: f64 = 1.5;
const COMPACTION_ROUNDS: usize = 6;

#[derive(Clone, Copy, Debug)]
pub struct Gaps {
    pub neighbors: f64,
    /// The gap between two layers is `neighbors` plus this.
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
    let mut all_vertices = vertices.to_vec();
    let mut edges = Vec::new();
    let mut routes = Vec::with_capacity(links.len());
    for link in links {
        let mut route = vec![link.from as u32];
        for _ in layers[link.from] + 1..layers[link.to] {
            route.push(all_vertices.len() as u32);
            all_vertices.push(Vertex {
                width: 0.0,
                height: EDGE_LANE_SIZE,
            });
        }
        route.push(link.to as u32);
        edges.extend(route.windows(2).map(|pair| (pair[0], pair[1])));
        routes.push(route);
    }

    let centers = centers(&all_vertices, &edges, gaps);
    // A column is as wide as its widest vertex.
    let mut columns = vec![0.0_f64; layers.iter().max().map_or(0, |last| last + 1)];
    for (vertex, layer) in vertices.iter().zip(&layers) {
        columns[*layer] = columns[*layer].max(vertex.width);
    }

    let mut positions = Vec::with_capacity(vertices.len());
    let mut width = 0.0_f64;
    let mut height = 0.0_f64;
    for (vertex, (x, y)) in vertices.iter().zip(&centers) {
        let left = x - vertex.width / 2.0;
        let top = y - vertex.height / 2.0;
        positions.push((left, top));
        width = width.max(left + vertex.width);
        height = height.max(top + vertex.height);
    }

    // An edge crosses each column horizontally in its lane, so it bends only between columns.
    let mut lines = Vec::with_capacity(links.len());
    for (link, route) in links.iter().zip(&routes) {
        let (from_x, from_y) = centers[link.from];
        let (to_x, to_y) = centers[link.to];
        let mut points = vec![(from_x + vertices[link.from].width / 2.0, from_y)];
        for (layer, crossed) in (layers[link.from] + 1..).zip(&route[1..route.len() - 1]) {
            let (x, y) = centers[*crossed as usize];
            let half = columns[layer] / 2.0;
            points.extend([(x - half, y), (x + half, y)]);
        }
        points.push((to_x - vertices[link.to].width / 2.0, to_y));
        lines.push(points);
    }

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

    // Kahn's algorithm: a vertex is visited after all its predecessors, when its layer is final.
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
fn centers(vertices: &[Vertex], edges: &[(u32, u32)], gaps: Gaps) -> Vec<(f64, f64)> {
    // The library lays out top to bottom, so its axes are swapped.
    let sizes: Vec<_> = (0_u32..)
        .zip(vertices)
        .map(|(number, vertex)| (number, (vertex.height, vertex.width + gaps.layers)))
        .collect();
    let config = Config {
        vertex_spacing: gaps.neighbors,
        ranking_type: RankingType::Up,
        ..Config::default()
    };
    let mut components = from_vertices_and_edges(&sizes, edges, &config);
    // Stack the components in the order of their first vertices.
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
            &|vertex| vertices[vertex].height + gaps.neighbors,
            &neighbors,
        );

        // Move the component to the left edge, below the previous one.
        let mut left = f64::INFINITY;
        let mut upper = f64::INFINITY;
        for (vertex, (across, along)) in &positions {
            let Vertex { width, height } = vertices[*vertex];
            left = left.min(along - (width + gaps.layers) / 2.0);
            upper = upper.min(across - height / 2.0);
        }

        let mut lowest = top;
        for (vertex, (across, along)) in &positions {
            let x = along - left - gaps.layers / 2.0;
            let y = across - upper + top;
            lowest = f64::max(lowest, y + vertices[*vertex].height / 2.0);
            centers[*vertex] = (x, y);
        }
        top = lowest + gaps.neighbors;
    }
    centers
}

/// Compacts a sparse component, keeping the order in each layer. The library straightens long edges
/// however much space that takes.
fn compact(positions: &mut [Position], extent: &dyn Fn(usize) -> f64, neighbors: &[Vec<usize>]) {
    // The library returns only coordinates, so recover the layers and their order from those.
    positions.sort_by(|(_, (a_across, a_along)), (_, (b_across, b_along))| {
        a_along
            .total_cmp(b_along)
            .then(a_across.total_cmp(b_across))
    });
    let layers: Vec<Vec<usize>> = positions
        .chunk_by(|(_, (_, along)), (_, (_, next_along))| next_along - along < 1.0)
        .map(|layer| layer.iter().map(|(vertex, _)| *vertex).collect())
        .collect();
    let filled = layers
        .iter()
        .map(|layer| layer.iter().map(|vertex| extent(*vertex)).sum::<f64>());
    let across = || positions.iter().map(|(_, (across, _))| *across);
    let spread = across().fold(f64::MIN, f64::max) - across().fold(f64::MAX, f64::min);
    if spread <= MAX_SPREAD * filled.fold(0.0, f64::max) {
        return;
    }

    // Start with all vertices on one line. Each round moves a vertex to the mean position of its
    // neighbors, and then pushes overlapping vertices apart.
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
