"""Write the systemd unit that keeps a node running."""

import os
import pwd
import sys
from pathlib import Path

from p2pftl.hospital.admission import AdmittedSite
from p2pftl.hospital.ledger.ledger_file import (
    STATE_VARIABLE,
    get_xdg_state_home,
    make_ledger_backup_folder,
)
from p2pftl.hospital.membership.site import Site

_UNIT = """\
# Save as /etc/systemd/system/p2pftl-{name}.service, then: systemctl enable --now p2pftl-{name}
[Unit]
Description=p2pftl node of {site} in the federation {name}
Wants=network-online.target
After=network-online.target
RequiresMountsFor={mounts}

[Service]
User={user}
ExecStart={command}
Restart=always
RestartSec=10
# 2: an error that needs the operator.
RestartPreventExitStatus=2
SuccessExitStatus=143
# The node ends its Ray processes itself.
KillMode=mixed
Environment={home}
# The copy of the privacy ledger, which must not be restored with the site folder.
{state}
# The default of 1024 is too low for a federation with dozens of sites.
LimitNOFILE=524288
UMask=0077
NoNewPrivileges=yes
PrivateTmp=yes
ProtectSystem=strict
ProtectHome=read-only
ReadWritePaths={folder}
ReadOnlyPaths={data}
CapabilityBoundingSet={capability}
AmbientCapabilities={capability}

[Install]
WantedBy=multi-user.target
"""


def format_systemd_unit(admission: AdmittedSite) -> str:
    """Return a systemd unit that runs the node as the site's owner, with read-only data."""
    site = admission.site
    file = admission.file.path.absolute()
    twins = site.config.twins.values()
    pacs = site.config.pacs
    addresses = filter(None, (site.config.bind_address, pacs.bind_address if pacs else None))
    alarms = [pacs.qa.alarm_file.parent] if pacs and pacs.qa.alarm_file else []
    data = sorted(
        {path for t in twins for path in (t.path, t.manifest, t.boxes, t.annotations) if path}
    )
    command = sys.executable, "-P", "-m", "p2pftl", "run", file, "--site", site.folder, "--stay"
    owner = site.folder.stat().st_uid
    users = {entry.pw_uid: entry.pw_name for entry in pwd.getpwall()}
    return _UNIT.format(
        name=admission.file.terms.name,
        site=site.config.name,
        user=users.get(owner, owner),
        command=_quote(*command).replace("$", "$$"),
        home=_quote(f"HOME={site.folder}"),  # the user's own home is read-only
        state=_format_state(site),
        mounts=_quote(site.folder, *data),
        folder=_quote(site.folder, *alarms),
        data=_quote(*data),
        capability="CAP_NET_BIND_SERVICE" if any(port < 1024 for _, port in addresses) else "",
    )


def _format_state(site: Site) -> str:
    """Return the systemd settings that locate the backup copy of the privacy ledger.

    If the current user owns the site, the service uses the same copy as that user's commands.
    """
    if site.folder.stat().st_uid == os.geteuid():
        home = get_xdg_state_home()
        access = f"ReadWritePaths={_quote(make_ledger_backup_folder(site))}"
    else:  # the owner may have no home
        name = f"p2pftl-{site.config.name}"
        home = Path("/var/lib", name)
        access = f"StateDirectory={name}"
    return f"Environment={_quote(f'{STATE_VARIABLE}={home}')}\n{access}"


def _quote(*words: str | Path) -> str:
    """Quote and join words according to systemd.syntax(7)."""
    texts = [str(word).replace("%", "%%") for word in words]
    escaped = [
        text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") for text in texts
    ]
    return " ".join(f'"{text}"' if {*text} & {*" \t'\\"} else text for text in escaped)
