import hashlib

import plotly.express as px


def draw(seed):
    # Without a name, the element of a figure gets a random one.
    name = None if seed is None else str(seed)
    page = px.line(y=[1, 3, 2]).to_html(include_plotlyjs=False, div_id=name)
    return hashlib.sha256(page.encode()).hexdigest()
