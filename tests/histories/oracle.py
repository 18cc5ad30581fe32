"""The user's expectations: the contents behind each name, and the weights that each disk must keep. No I/O."""

from dataclasses import dataclass, field

from checkpoints import Version
from hub import Repository
from machines import Machine

MODELS_MAX = 8


@dataclass(eq=False)
class Model:
    name: str
    version: Version
    # The repository and commit of its latest pull.
    pulled: tuple[Repository, str] | None = None
    # The machines that were up while this version served, and so have its configuration.
    witnesses: set[Machine] = field(default_factory=set)

    def is_on_hub(self) -> bool:
        """Whether a node can download it again without a token."""
        if not self.pulled:
            return False
        repository, commit = self.pulled
        return not repository.is_private and commit in repository.commits


@dataclass(eq=False)
class Mesh:
    members: list[Machine]
    names: dict[str, Model] = field(default_factory=dict)
    # The repository or folder that gave each name. A plain alias and a restored name have none.
    sources: dict[str, str | None] = field(default_factory=dict)
    has_quorum: bool = True
    # The members that were off when a name changed, and have not been in a quorum since.
    behind: set[Machine] = field(default_factory=set)

    @property
    def live(self) -> list[Machine]:
        return [machine for machine in self.members if machine.is_up]

    @property
    def absent(self) -> list[Machine]:
        return [machine for machine in self.members if not machine.is_up]

    @property
    def models(self) -> list[Model]:
        return list(dict.fromkeys(self.names.values()))

    def contents(self) -> dict[str, Version]:
        return {name: model.version for name, model in self.names.items()}

    def model_of(self, version: Version) -> Model | None:
        return next((model for model in self.models if model.version == version), None)

    def bind(self, name: str, model: Model, source: str | None) -> None:
        self.names[name] = model
        self.sources[name] = source
        self.behind.update(self.absent)

    def remove(self, model: Model) -> None:
        self.names = {name: other for name, other in self.names.items() if other is not model}
        self.behind.update(self.absent)


@dataclass(eq=False)
class Folder:
    """A checkpoint that a user keeps on a machine."""

    machine: Machine
    path: str
    version: Version
    # Whether the node reads these very files for a model.
    is_in_use: bool = False


@dataclass(frozen=True)
class Unlisted:
    """A whole model on one disk that no name selects, and that nobody has ordered to delete."""

    machine: Machine
    version: Version
    # The update that the machine has missed. Once that is whole on live members, this version may go.
    successor: Model | None = None
