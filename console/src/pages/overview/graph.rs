//! Places the nodes of a directed graph in columns, from left to right, after the method of Sugiyama.

pub(super) const NODE_HEIGHT: f64 = 36.0;
const ROW_GAP: f64 = 10.0;
const COLUMN_GAP: f64 = 32.0;
const MARGIN: f64 = 8.0;
const SWEEPS: usize = 9;

/// Connects two different nodes.
pub(super) struct Link {
    pub(super) from: usize,
    pub(super) to: usize,
    /// 0 without a label.
    pub(super) label_width: f64,
}

/// A rectangle, by its centre.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Cell {
    pub(super) x: f64,
    pub(super) y: f64,
    pub(super) width: f64,
    height: f64,
    column: usize,
}

pub(super) struct Route {
    /// An SVG path in the direction of the link.
    pub(super) path: String,
    pub(super) label: Cell,
}

pub(super) struct Drawing {
    pub(super) width: f64,
    pub(super) height: f64,
    pub(super) nodes: Vec<Cell>,
    pub(super) routes: Vec<Route>,
}

/// Nodes are in the even columns. A link has a cell in each column that it crosses, so it never runs through a node or a label.
pub(super) fn draw(widths: &[f64], links: &[Link]) -> Drawing {
    let ranks = ranks(widths.len(), links);
    let node = |(&width, rank): (&f64, &usize)| Cell {
        width,
        height: NODE_HEIGHT,
        column: 2 * rank,
        ..Cell::default()
    };
    let mut cells: Vec<_> = widths.iter().zip(&ranks).map(node).collect();
    let mut chains = Vec::new();
    for link in links {
        let (from, to) = (cells[link.from].column, cells[link.to].column);
        let mut chain = vec![link.from];
        for step in 1..from.abs_diff(to) {
            let column = if from < to { from + step } else { from - step };
            let width = if step == 1 { link.label_width } else { 0.0 };
            // As high as a node, so that most labels are level with their targets.
            let height = if width > 0.0 { NODE_HEIGHT } else { 0.0 };
            chain.push(cells.len());
            cells.push(Cell { width, height, column, ..Cell::default() });
        }
        chain.push(link.to);
        chains.push(chain);
    }
    let mut columns = vec![Vec::new(); cells.iter().map(|it| it.column + 1).max().unwrap_or(0)];
    for (index, cell) in cells.iter().enumerate() {
        columns[cell.column].push(index);
    }
    let height = place_rows(&mut cells, &mut columns, &chains);
    let mut left = MARGIN;
    for column in &columns {
        let width = column.iter().map(|&index| cells[index].width).fold(0.0, f64::max);
        for &index in column {
            (cells[index].x, cells[index].width) = (left + width / 2.0, width);
        }
        left += width + COLUMN_GAP;
    }
    let route = |chain: &Vec<_>| Route { path: path(&cells, chain), label: cells[chain[1]] };
    let routes = chains.iter().map(route).collect();
    cells.truncate(widths.len());
    Drawing { width: left - COLUMN_GAP + MARGIN, height, nodes: cells, routes }
}

/// Gives linked nodes different ranks, which rise along all links but those that close a cycle.
fn ranks(count: usize, links: &[Link]) -> Vec<usize> {
    let mut ranks: Vec<Option<usize>> = vec![None; count];
    // Takes the node with the fewest links from unranked ones, and among those the one with the most links to others.
    while let Some(next) = (0..count).filter(|&node| ranks[node].is_none()).min_by_key(|&node| {
        let waits_for = links.iter().filter(|it| it.to == node && ranks[it.from].is_none());
        let is_reached = links.iter().any(|it| it.to == node && ranks[it.from].is_some());
        let sends = links.iter().filter(|it| it.from == node).count();
        (waits_for.count(), !is_reached, usize::MAX - sends)
    }) {
        let own = links.iter().filter(|it| it.from == next || it.to == next);
        let ranked = own.filter_map(|it| ranks[it.from].or(ranks[it.to]));
        ranks[next] = Some(ranked.map(|rank| rank + 1).max().unwrap_or(0));
    }
    ranks.into_iter().flatten().collect()
}

/// Moves each cell to the mean height of its neighbours, from the left and from the right in turn. Returns the height of all.
fn place_rows(cells: &mut [Cell], columns: &mut [Vec<usize>], chains: &[Vec<usize>]) -> f64 {
    let mut neighbours = vec![Vec::new(); cells.len()];
    for pair in chains.iter().flat_map(|chain| chain.windows(2)) {
        neighbours[pair[0]].push(pair[1]);
        neighbours[pair[1]].push(pair[0]);
    }
    for sweep in 0..SWEEPS {
        for step in 0..columns.len() {
            let is_forward = sweep % 2 == 0;
            let number = if is_forward { step } else { columns.len() - 1 - step };
            for &index in &columns[number] {
                let placed = neighbours[index].iter().map(|&other| cells[other]);
                let placed = placed.filter(|other| (other.column < number) == is_forward);
                let (sum, count) = placed.fold((0.0, 0.0), |(sum, n), it| (sum + it.y, n + 1.0));
                if count > 0.0 {
                    cells[index].y = sum / count;
                }
            }
            columns[number].sort_by(|&a, &b| cells[a].y.total_cmp(&cells[b].y));
            separate(cells, &columns[number]);
        }
    }
    let top = cells.iter().map(|it| it.y - it.height / 2.0).fold(f64::MAX, f64::min);
    for cell in &mut *cells {
        cell.y = (cell.y - top + MARGIN).round();
    }
    cells.iter().map(|it| it.y + it.height / 2.0).fold(0.0, f64::max) + MARGIN
}

/// Moves the sorted cells of a column as little as possible, so that none overlap: touching cells move as one block.
fn separate(cells: &mut [Cell], column: &[usize]) {
    let mut stacked = 0.0;
    let mut blocks: Vec<(f64, usize)> = Vec::new();
    for &index in column {
        let cell = &mut cells[index];
        let wanted = std::mem::replace(&mut cell.y, stacked + cell.height / 2.0);
        stacked += cell.height + ROW_GAP;
        let (mut shift, mut count) = (wanted - cell.y, 1);
        while let Some((above, size)) = blocks.pop_if(|(above, _)| *above > shift) {
            shift = (above * size as f64 + shift * count as f64) / (size + count) as f64;
            count += size;
        }
        blocks.push((shift, count));
    }
    let shifts = blocks.into_iter().flat_map(|(shift, count)| std::iter::repeat_n(shift, count));
    for (&index, shift) in column.iter().zip(shifts) {
        cells[index].y += shift;
    }
}

fn path(cells: &[Cell], chain: &[usize]) -> String {
    let mut path = String::new();
    for pair in chain.windows(2) {
        let (from, to) = (cells[pair[0]], cells[pair[1]]);
        let side = if from.x < to.x { 0.5 } else { -0.5 };
        let (start, end) = (from.x + side * from.width, to.x - side * to.width);
        // Links from right to left meet a node below the others.
        let y =
            |it: Cell| if side < 0.0 && it.column.is_multiple_of(2) { it.y + 10.0 } else { it.y };
        let (middle, from, to) = (f64::midpoint(start, end), y(from), y(to));
        let command = if path.is_empty() { 'M' } else { 'L' };
        path.push_str(&format!("{command}{start},{from}C{middle},{from} {middle},{to} {end},{to}"));
    }
    path
}

#[cfg(test)]
mod tests {
    use postrider_core::Env;

    use super::*;

    #[test]
    fn a_chain_runs_from_left_to_right() {
        let links = [(2, 0), (0, 1)].map(|(from, to)| Link { from, to, label_width: 0.0 });
        let nodes = draw(&[100.0; 3], &links).nodes;
        assert!(nodes[2].x < nodes[0].x && nodes[0].x < nodes[1].x, "{nodes:?}");
    }

    #[test]
    fn nodes_and_labels_of_random_graphs_do_not_overlap() {
        for seed in 0..100 {
            let env = Env::simulated(seed);
            let below = |limit: usize| env.random() as usize % limit;
            let count = 2 + below(19);
            let link =
                |from| Link { from, to: (from + 1 + below(count - 1)) % count, label_width: 80.0 };
            let links: Vec<_> = (0..below(40)).map(|_| link(below(count))).collect();
            let drawing = draw(&vec![120.0; count], &links);
            let labels = drawing.routes.iter().map(|route| &route.label);
            let cells: Vec<_> = drawing.nodes.iter().chain(labels).collect();
            for (index, a) in cells.iter().enumerate() {
                assert!(a.x > 0.0 && a.x < drawing.width && a.y > 0.0 && a.y < drawing.height);
                for b in &cells[..index] {
                    let is_beside = 2.0 * (a.x - b.x).abs() > a.width + b.width;
                    let is_above = 2.0 * (a.y - b.y).abs() > a.height + b.height;
                    assert!(is_beside || is_above, "seed {seed}: {a:?} {b:?}");
                }
            }
        }
    }
}
