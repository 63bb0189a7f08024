from nbclient import NotebookClient
from nbformat.v4 import new_code_cell, new_notebook


def main():
    cells = [new_code_cell("words = !echo one two"), new_code_cell("words[0].split()")]
    notebook = new_notebook(cells=cells)
    NotebookClient(notebook, extra_arguments=["--log-level=ERROR"]).execute()
    print(notebook.cells[-1].outputs[0].data["text/plain"])


if __name__ == "__main__":
    main()
