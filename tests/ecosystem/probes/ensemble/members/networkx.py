import networkx as nx


def draw(seed):
    return list(nx.gnm_random_graph(1000, 3, seed=seed).edges)
