//! Layered (Sugiyama) layout: vertex positions and edge routes.
//!
//! Each vertex goes into a layer (a column) so that all edges point to the right. The
//! `rust_sugiyama` crate orders and places the vertices of each layer. This module reserves lanes
//! for long edges, compacts sparse results, and stacks unconnected components.

use std::collections::HashMap;

use rust_sugiyama::configure::{Config, RankingType};
use rust_sugiyama::from_vertices_and_edges;

/// The center of a vertex, in the coordinates of its connected component.
#[derive(Clone, Copy)]
struct Position {
    vertex: usize,
    x: f64,
    y: f64,
}

/// The space that an edge takes in a layer that it crosses.
const EDGE_LANE_SIZE: f64 = 4.0;
/// A component is compacted if it is more than this many times as tall as its fullest layer.
const MAX_SPREAD: f64 = 1.5;
const COMPACTION_ROUNDS: usize = 6;

#[derive(Clone, Copy, Debug)]
pub struct Gaps {
    /// The vertical gap between two vertices of a layer.
    pub(crate) neighbors: f64,
    /// The gap between two layers is `neighbors` plus this.
    pub(crate) layers: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Vertex {
    pub(crate) width: f64,
    pub(crate) height: f64,
}

#[derive(Clone, Copy, Debug)]
pub struct Edge<K> {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) kind: K,
}

pub struct Arrangement {
    pub(crate) width: f64,
    pub(crate) height: f64,
    /// The upper left corner of each vertex.
    pub(crate) positions: Vec<(f64, f64)>,
    /// The points of each edge.
    pub(crate) lines: Vec<Vec<(f64, f64)>>,
}

/// Lays out an acyclic graph from left to right.
pub fn arrange<K>(vertices: &[Vertex], links: &[Edge<K>], gaps: Gaps) -> Arrangement {
    let layers = assign_layers(vertices.len(), links);
    // An edge gets a dummy vertex in each layer that it crosses, which reserves space for it.
    // Its route lists its source, these dummies and its target.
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
    let mut column_widths = vec![0.0_f64; layers.iter().max().map_or(0, |last| last + 1)];
    for (vertex, layer) in vertices.iter().zip(&layers) {
        column_widths[*layer] = column_widths[*layer].max(vertex.width);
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
        let dummies = &route[1..route.len() - 1];
        for (layer, dummy) in (layers[link.from] + 1..).zip(dummies) {
            let (x, y) = centers[*dummy as usize];
            let half = column_widths[layer] / 2.0;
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
    let mut centers = vec![(0.0, 0.0); vertices.len()];
    let mut top = 0.0;
    let mut neighbors = vec![Vec::new(); vertices.len()];
    for (from, to) in edges {
        neighbors[*from as usize].push(*to as usize);
        neighbors[*to as usize].push(*from as usize);
    }

    let height_with_gap = |vertex: usize| vertices[vertex].height + gaps.neighbors;
    for mut positions in lay_out_components(vertices, edges, gaps) {
        compact(&mut positions, &height_with_gap, &neighbors);

        // Move the component to the left edge, below the previous one.
        let mut min_x = f64::INFINITY;
        let mut min_y = f64::INFINITY;
        for position in &positions {
            let Vertex { width, height } = vertices[position.vertex];
            min_x = min_x.min(position.x - (width + gaps.layers) / 2.0);
            min_y = min_y.min(position.y - height / 2.0);
        }

        let mut bottom = top;
        for position in &positions {
            let x = position.x - min_x - gaps.layers / 2.0;
            let y = position.y - min_y + top;
            bottom = f64::max(bottom, y + vertices[position.vertex].height / 2.0);
            centers[position.vertex] = (x, y);
        }
        top = bottom + gaps.neighbors;
    }
    centers
}

/// Lays out each connected component on its own. They are in the order of their first vertices.
fn lay_out_components(vertices: &[Vertex], edges: &[(u32, u32)], gaps: Gaps) -> Vec<Vec<Position>> {
    // The library lays out top to bottom, so the axes are swapped in its input and its output.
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
    components.sort_by_key(|(positions, ..)| positions.iter().map(|(vertex, _)| *vertex).min());
    components
        .into_iter()
        .map(|(positions, ..)| {
            positions
                .into_iter()
                .map(|(vertex, (y, x))| Position { vertex, x, y })
                .collect()
        })
        .collect()
}

/// Compacts a sparse component vertically, keeping the order in each layer. The library straightens
/// long edges however much space that takes.
fn compact(
    positions: &mut [Position],
    height_with_gap: &dyn Fn(usize) -> f64,
    neighbors: &[Vec<usize>],
) {
    // The library returns only coordinates. Vertices whose `x` is within a pixel form a layer.
    positions.sort_by(|a, b| a.x.total_cmp(&b.x).then(a.y.total_cmp(&b.y)));
    let layers: Vec<Vec<usize>> = positions
        .chunk_by(|position, next| next.x - position.x < 1.0)
        .map(|layer| layer.iter().map(|position| position.vertex).collect())
        .collect();
    let fullest_layer_height = layers
        .iter()
        .map(|layer| layer.iter().copied().map(height_with_gap).sum::<f64>())
        .fold(0.0, f64::max);
    let all_y = || positions.iter().map(|position| position.y);
    let spread = all_y().fold(f64::MIN, f64::max) - all_y().fold(f64::MAX, f64::min);
    if spread <= MAX_SPREAD * fullest_layer_height {
        return;
    }

    // Start with all vertices on one line. Each round moves a vertex to the mean position of its
    // neighbors, and then pushes overlapping vertices apart.
    let mut y_of: HashMap<usize, f64> = positions
        .iter()
        .map(|position| (position.vertex, 0.0))
        .collect();
    for _ in 0..COMPACTION_ROUNDS {
        for layer in &layers {
            let mean_of_neighbors = |vertex: &usize| {
                let others = &neighbors[*vertex];
                others.iter().map(|other| y_of[other]).sum::<f64>() / others.len().max(1) as f64
            };
            let wanted_y = layer.iter().map(mean_of_neighbors).collect();
            let separated_y = push_apart(layer, wanted_y, height_with_gap);
            y_of.extend(layer.iter().copied().zip(separated_y));
        }
    }

    for position in positions {
        position.y = y_of[&position.vertex];
    }
}

/// The `y` of each vertex of a layer: close to `wanted_y`, but in order and without overlaps.
fn push_apart(
    layer: &[usize],
    wanted_y: Vec<f64>,
    height_with_gap: &dyn Fn(usize) -> f64,
) -> Vec<f64> {
    let distance_to_previous = |index: usize| {
        f64::midpoint(
            height_with_gap(layer[index - 1]),
            height_with_gap(layer[index]),
        )
    };

    let mut down = wanted_y.clone();
    for index in 1..layer.len() {
        down[index] = down[index].max(down[index - 1] + distance_to_previous(index));
    }
    let mut up = wanted_y;
    for index in (1..layer.len()).rev() {
        up[index - 1] = up[index - 1].min(up[index] - distance_to_previous(index));
    }

    // Pushing in one direction would shift the whole layer. Both results keep the vertices far
    // enough apart, so their mean does too.
    down.into_iter()
        .zip(up)
        .map(|(down, up)| f64::midpoint(down, up).round())
        .collect()
}
