import numpy as np
import seaborn as sns
from matplotlib.figure import Figure


def draw(seed):
    # The error bar comes from a bootstrap.
    axes = sns.barplot(y=np.sqrt(np.arange(100)), seed=seed, ax=Figure().subplots())
    return axes.lines[0].get_ydata().tolist()
