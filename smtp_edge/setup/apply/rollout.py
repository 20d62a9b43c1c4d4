"""Takes the receivers of all nodes through the steps of `smtpmesh apply` together."""

import secrets
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from smtp_edge.base.monitoring.error_text import ExplainedError
from smtp_edge.setup.apply.membership import Membership
from smtp_edge.setup.apply.receiver import (
    EXIT_SSH_FAILED,
    Answer,
    ConnectionLost,
    HostKey,
    Receiver,
    Request,
    list_ssh_users,
)
from smtp_edge.setup.apply.targets import Target
from smtp_edge.setup.apply.versions import NodeState, Version

THREADS_MAX = 32
"""The most receivers that are asked at the same time."""


class SameNameError(ExplainedError):
    """Two nodes of the cluster have one name."""


class ForeignNodeError(ExplainedError):
    """The node at a target belongs to another cluster."""


class Rollout:
    """One run of `apply`. The first target is the operator's own node. `say` shows a line about a node.

    Methods raise ExplainedError if the change is not made.
    """

    def __init__(self, say: Callable[[str, str], None], membership: Membership) -> None:
        self._say = say
        self._membership = membership
        self._started: list[Receiver] = []
        self.reached: dict[str, Receiver] = {}
        """The receivers by the names of their nodes."""
        self.members: set[str] = set()
        """The names by which gossip knows the reached nodes, which differ for nodes with several workers."""
        self._node_ids: dict[str, str] = {}
        self.away: list[Target] = []
        """The targets that ssh has not reached."""
        self.doubtful: list[str] = []
        """The nodes that may have either version, because they failed while they were being changed."""

    def connect(self, target: Target, command: Sequence[str], *, is_named: bool) -> None:
        """Start a target's receiver, and find out who it is. Targets take turns, because ssh may ask questions.

        `is_named` is True if the operator has named the target in this command.
        """
        challenge = secrets.token_bytes()
        users = list_ssh_users() if target.destination else [""]
        host_key = HostKey.NO_COMPLAINT
        for user in users:
            try:
                receiver = Receiver(target, command, user)
                self._started.append(receiver)
                greeting = receiver.ask(None)
                proven = greeting if greeting.refusal else receiver.ask(Request("prove", challenge=challenge))
                break
            except (OSError, ConnectionLost) as error:
                if not (isinstance(error, ConnectionLost) and error.code == EXIT_SSH_FAILED):
                    raise ExplainedError(f"{target.text}: {error}") from error
                host_key = max(host_key, error.host_key)
        else:
            as_whom = " and".join(f" as the user {user}" for user in users if user)
            self._say(target.text, f"is not reached, because ssh has failed{as_whom}; nothing is sent there")
            advice = f"run `ssh {target.destination} true` once, and accept the key if it is right"
            if host_key is HostKey.UNKNOWN:
                self._say(target.text, f"ssh does not know this host's key; {advice}")
            elif host_key is HostKey.CHANGED:
                removal = "if the machine was set up again, remove the old key that ssh names with `ssh-keygen -R`"
                self._say(target.text, f"this host's key has changed, so it may be an impostor; {removal}")
                self._say(target.text, f"only then {advice}")
            self.away.append(target)
            return
        if user:
            self._say(target.text, f"is reached by the ssh of the user {user}")
        _raise_refusals({target.text: proven})
        member = self._membership.identify(*proven.proof, challenge)
        if member is None:
            raise ForeignNodeError(f"{target.text}: {greeting.name} belongs to another cluster")
        if objection := self._membership.find_objection(member, is_named=is_named):
            self._say(target.text, f"gets nothing, because {greeting.name} there {objection}")
            return
        if self._node_ids.setdefault(greeting.name, member.node_id) != member.node_id:
            other = self.reached[greeting.name].target.text
            raise SameNameError(f"{other} and {target.text} are two nodes with the name {greeting.name}; revoke one")
        self.members.update(greeting.members)
        self.reached.setdefault(greeting.name, receiver)  # a list that all nodes use also has the own node

    def open(self) -> list[NodeState]:
        """Lock the folders and return their states. The locks are taken by name, so that one of two runs gets all."""
        states = {}
        for name in sorted(self.reached):
            answers = self._ask([name], Request("open"))
            _raise_refusals(answers)
            states[name] = answers[name].state
        return [state for name in self.reached if (state := states[name]) is not None]

    def stage(self, version: Version) -> dict[str, list[str]]:
        """Have the nodes check a version, and return their warnings. The own node checks it before it is sent."""
        own, *others = self.reached
        answers: dict[str, Answer] = {}
        for names in ([own], others):
            answers |= self._ask(names, Request("stage", version))
            _raise_refusals(answers)
        return {name: answer.lines for name, answer in answers.items()}

    def commit(self) -> None:
        """Change the nodes, and change them back if one refuses. A node that is lost meanwhile becomes `doubtful`.

        The own node is last: its files are the operator's edits, so it has nothing to go back to.
        """
        own, *others = self.reached
        answers = self._ask(others, Request("commit"), may_be_lost=True)
        if not any(answer.refusal for answer in answers.values()):
            answers |= self._ask([own], Request("commit"), may_be_lost=True)
        if any(answer.refusal for answer in answers.values()):
            for name, answer in self._ask(list(answers), Request("restore"), may_be_lost=True).items():
                if answer.refusal and not answers[name].refusal:
                    self._say(name, f"has not gone back to its previous configuration: {answer.refusal}")
                    self.doubtful.append(name)
            _raise_refusals(answers)
        for name, answer in sorted(answers.items()):
            for line in answer.lines:
                self._say(name, line)

    def close(self) -> None:
        """End all receivers."""
        with ThreadPoolExecutor(THREADS_MAX) as threads:
            list(threads.map(Receiver.close, self._started))

    def _ask(self, names: Sequence[str], request: Request, *, may_be_lost: bool = False) -> dict[str, Answer]:
        """Send a request to these nodes at the same time, and return their answers by name.

        A lost connection counts as a refusal. With `may_be_lost`, the node becomes `doubtful` and is left out instead.
        """

        def ask(name: str) -> Answer | None:
            try:
                return self.reached[name].ask(request)
            except ConnectionLost as error:
                if not may_be_lost:
                    return Answer(str(error))
                self._say(name, f"was lost while it was being changed, and may have either version: {error}")
                self.doubtful.append(name)
                return None

        with ThreadPoolExecutor(THREADS_MAX) as threads:
            return {name: answer for name, answer in zip(names, threads.map(ask, names), strict=True) if answer}


def _raise_refusals(answers: dict[str, Answer]) -> None:
    if lines := [f"{name}: {line}" for name, answer in answers.items() for line in answer.refusal.splitlines()]:
        raise ExplainedError("\n".join(lines))
